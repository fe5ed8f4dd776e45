//! Processes the records that are read when the database is opened, on several cores. The threads
//! exit before the call returns.

use std::io;
use std::mem::take;
use std::sync::mpsc::{TrySendError, sync_channel};
use std::thread;

use caravel_api::Key;
use parking_lot::Mutex;

/// The size of a batch of records, which one thread processes at a time.
const BATCH_BYTES: usize = 256 << 10;
/// The scan itself is serial, and cannot keep more threads busy.
const MAX_THREADS: usize = 8;

pub(super) type Batch = Vec<(Key, Vec<u8>)>;
type Sink<'a> = &'a mut dyn FnMut(Key, Vec<u8>) -> io::Result<()>;

/// Calls `process` for batches of what `scan` yields, in any order, and stops at the first error.
/// The scanning thread processes a batch itself while all helper threads are busy. In a simulation
/// the scanning thread processes all batches, because no thread is started.
pub(super) fn process_in_parallel(
    scan: impl FnOnce(Sink<'_>) -> io::Result<()>,
    process: impl Fn(Batch) -> io::Result<()> + Sync,
) -> io::Result<()> {
    let helpers = caravel_host::cores().min(MAX_THREADS) - 1;
    let (sender, receiver) = sync_channel::<Batch>(2 * helpers);
    let (receiver, failure) = (Mutex::new(receiver), Mutex::new(None));
    // Each helper thread runs `work`: it processes queued batches, and keeps the first error.
    let next = || receiver.lock().recv().ok();
    let work = || {
        while let Some(batch) = next() {
            if let Err(error) = process(batch) {
                failure.lock().get_or_insert(error);
            }
        }
    };
    thread::scope(|scope| {
        let (mut batch, mut bytes, mut started) = (Batch::new(), 0, 0);
        let scanned = scan(&mut |key, record| {
            bytes += key.len() + record.len();
            batch.push((key, record));
            if bytes < BATCH_BYTES {
                return Ok(());
            }
            // The batch is full. Stop the scan if a helper has failed.
            bytes = 0;
            if let Some(error) = failure.lock().take() {
                return Err(error);
            }
            // Each full batch starts one more helper, so a small database starts none.
            if started < helpers && !caravel_host::is_simulated() {
                let thread = thread::Builder::new().name("load".into());
                let spawned = thread.spawn_scoped(scope, work);
                if spawned.is_ok() {
                    started += 1;
                }
            }
            if started == 0 {
                return process(take(&mut batch));
            }
            match sender.try_send(take(&mut batch)) {
                Ok(()) => Ok(()),
                // The queue is full, so the scanning thread does the work instead of waiting.
                Err(TrySendError::Full(batch) | TrySendError::Disconnected(batch)) => {
                    process(batch)
                }
            }
        });
        // Closing the queue lets the helpers exit. The last, partial batch is processed here.
        drop(sender);
        scanned.and_then(|()| process(batch))
    })?;
    failure.into_inner().map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_is_processed_once_and_every_error_is_returned() {
        for (records, damaged) in [
            (0, None),
            (3, None),
            (500, None),
            (500, Some(0)),
            (500, Some(499)),
        ] {
            let scan = |sink: Sink<'_>| {
                (0..records)
                    .try_for_each(|number| sink(Key::from(format!("{number}")), vec![0; 10_000]))
            };
            let seen = Mutex::new(Vec::new());
            let result = process_in_parallel(scan, |batch| {
                for (key, _) in batch {
                    let number: usize = key.parse().unwrap();
                    if Some(number) == damaged {
                        return Err(io::ErrorKind::InvalidData.into());
                    }
                    seen.lock().push(number);
                }
                Ok(())
            });
            let mut seen = seen.into_inner();
            seen.sort_unstable();
            assert_eq!(result.is_err(), damaged.is_some());
            assert!(damaged.is_some() || seen == Vec::from_iter(0..records));
        }
    }
}
