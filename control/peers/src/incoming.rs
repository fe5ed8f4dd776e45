//! Reassembles an incoming Raft snapshot frame by frame, and keeps a partial snapshot so that the
//! leader can resume the transfer after a broken connection.
//!
//! Only one transfer is kept: a newer one replaces an older one. A transfer that is not resumed within
//! [`RESUME_TIMEOUT`] is discarded.

use caravel_host::blocking;
use caravel_store::{Assembly, Image, Snapshot, TransferError};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How long an interrupted transfer can be resumed.
pub(crate) const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// One snapshot that is being received.
pub(crate) struct Transfer {
    id: Vec<u8>,
    /// The number of frames received.
    frames: u64,
    /// Rebuilds the store's state from the frames.
    assembly: Assembly,
    /// When the transfer began or was last interrupted.
    touched: Instant,
}

/// Why a part of a snapshot is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PartError {
    #[error("the transfer continues at frame {asked}, but {have} have arrived")]
    Gap { asked: u64, have: u64 },
    #[error("{sent} frames were sent, {have} have arrived")]
    Short { sent: u64, have: u64 },
    #[error(transparent)]
    Damaged(#[from] TransferError),
}

/// The interrupted transfer, if there is one.
#[derive(Default)]
pub(crate) struct Incoming(Mutex<Option<Transfer>>);

impl Incoming {
    /// The number of frames that have arrived for the transfer `id`, or 0 if that transfer is
    /// unknown.
    pub fn arrived(&self, id: &[u8]) -> u64 {
        let waiting = self.0.lock();
        waiting
            .as_ref()
            .filter(|transfer| transfer.id == id)
            .map_or(0, |transfer| transfer.frames)
    }

    /// Starts or resumes a transfer at frame `from`. To save memory, a new transfer shares
    /// unchanged objects with `current`, this server's present state.
    pub fn begin(&self, id: &[u8], from: u64, current: &Snapshot) -> Result<Transfer, PartError> {
        let known = self.0.lock().take().filter(|transfer| transfer.id == id);
        let transfer = known.unwrap_or_else(|| Transfer {
            id: id.to_vec(),
            frames: 0,
            assembly: Assembly::sharing(current),
            touched: Instant::now(),
        });
        if transfer.frames != from {
            let have = transfer.frames;
            self.keep(transfer);
            return Err(PartError::Gap { asked: from, have });
        }
        Ok(transfer)
    }

    /// Keeps a transfer whose connection broke, so that it can be resumed.
    pub fn keep(&self, mut transfer: Transfer) {
        transfer.touched = Instant::now();
        *self.0.lock() = Some(transfer);
    }

    /// Discards the transfer if it was not resumed in time.
    pub fn expire(&self) {
        let mut waiting = self.0.lock();
        if waiting
            .as_ref()
            .is_some_and(|transfer| transfer.touched.elapsed() > RESUME_TIMEOUT)
        {
            *waiting = None;
        }
    }
}

impl Transfer {
    pub fn push(&mut self, frame: &[u8]) -> Result<(), PartError> {
        blocking(|| self.assembly.push(frame))?;
        self.frames += 1;
        Ok(())
    }

    /// Returns the received state, after checking that all `sent` frames have arrived.
    pub fn finish(self, sent: u64) -> Result<Image, PartError> {
        if self.frames != sent {
            return Err(PartError::Short {
                sent,
                have: self.frames,
            });
        }
        Ok(blocking(|| self.assembly.finish())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_transfer_can_be_resumed_until_it_expires() {
        let incoming = Incoming::default();
        let empty = Snapshot::detached([]);
        assert_eq!(incoming.arrived(b"a"), 0);
        assert!(matches!(
            incoming.begin(b"a", 3, &empty),
            Err(PartError::Gap { asked: 3, have: 0 })
        ));
        let mut transfer = incoming.begin(b"a", 0, &empty).unwrap();
        assert!(transfer.push(&[0; 20]).is_err(), "the frame is invalid");
        let mut transfer = incoming.begin(b"a", 0, &empty).unwrap();
        transfer.frames = 4;
        incoming.keep(transfer);
        assert_eq!(incoming.arrived(b"a"), 4);
        assert_eq!(incoming.arrived(b"b"), 0);
        let transfer = incoming.begin(b"a", 4, &empty).unwrap();
        assert!(matches!(
            transfer.finish(9),
            Err(PartError::Short { sent: 9, have: 4 })
        ));
        let transfer = incoming.begin(b"c", 0, &empty).unwrap();
        incoming.keep(transfer);
        tokio::time::advance(RESUME_TIMEOUT * 2).await;
        incoming.expire();
        assert!(incoming.0.lock().is_none());
    }
}
