//! The disk thread's jobs, the handle that submits them, and the thread's loop.
//!
//! The `Writer` runs the jobs in *turns*. A turn is a batch of jobs that share one flush. Between
//! turns, `Writer::background_step` does a piece of background work.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use caravel_api::Key;
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Writer;
use super::queue::{Receiver, Sender};
use crate::disk::disk_space::InUse;
use crate::disk::keys::KeyError;
use crate::disk::record::Applied;
use crate::objects::entry::Entry;
use crate::objects::state::State;
use crate::objects::state::redo::Skipped;
use crate::raft::{LogEntry, LogId, TypeConfig, Vote};

/// The most jobs in one turn.
const MAX_TURN_JOBS: usize = 4096;
/// A job with this many bytes of changed objects wakes the disk thread, even though no caller waits
/// for the job.
const WAKE_BYTES: usize = 256 << 10;

pub(crate) type Reply<T> = oneshot::Sender<io::Result<T>>;

pub(crate) enum Job {
    /// Appends log entries. The callback is called once they are flushed.
    Append(Vec<LogEntry>, IOFlushed<TypeConfig>),
    Vote(Vote, Reply<()>),
    /// Records the commit index. It is written later, in the background.
    Committed(LogId),
    Truncate {
        from: u64,
        reply: Reply<()>,
    },
    Purge {
        up_to: LogId,
        reply: Reply<()>,
    },
    /// The changes of applied entries. They are written later, in the background, since the log
    /// already has them. `skipped` lists the changes that had no effect.
    State {
        changed: Vec<(Key, Option<Arc<Entry>>)>,
        skipped: Vec<Skipped>,
        applied: Applied,
    },
    /// Replaces all objects with those of a snapshot.
    Install {
        state: Arc<State>,
        applied: Applied,
        reply: Reply<()>,
    },
    ReadLog {
        range: Range<u64>,
        reply: Reply<Vec<LogEntry>>,
    },
    /// Encrypts with another key from now on.
    ChooseKey {
        id: u32,
        reply: Reply<Result<(), KeyError>>,
    },
    /// Starts to reclaim disk space if more than `min_waste` bytes are unused. `in_use` estimates
    /// the bytes that the store needs.
    Reclaim {
        in_use: InUse,
        min_waste: u64,
    },
    Shutdown {
        reply: Reply<()>,
    },
}

impl Job {
    /// Whether the job need not wake the disk thread, because no caller waits for the job and it
    /// holds little memory.
    pub fn can_wait(&self) -> bool {
        match self {
            Job::State { changed, .. } => {
                let entries = changed.iter().filter_map(|(_, entry)| entry.as_ref());
                entries.map(|entry| entry.json.len()).sum::<usize>() < WAKE_BYTES
            }
            other => matches!(other, Job::Committed(_)),
        }
    }
}

/// Submits jobs to the writer. For an in-memory store, the submitting thread runs the jobs itself
/// (`Inline`).
#[derive(Clone)]
pub(crate) enum IoHandle {
    Thread(Arc<Sender>),
    Inline(Arc<Mutex<Writer>>),
    /// A task instead of a thread, for simulations.
    #[cfg(any(test, feature = "test-hooks"))]
    Task(tokio::sync::mpsc::UnboundedSender<Job>),
}

impl IoHandle {
    pub fn send(&self, job: Job) -> io::Result<()> {
        match self {
            IoHandle::Thread(jobs) => {
                let is_sent = jobs.send(job);
                if is_sent { Ok(()) } else { Err(stopped()) }
            }
            #[cfg(any(test, feature = "test-hooks"))]
            IoHandle::Task(jobs) => jobs.send(job).map_err(|_| stopped()),
            IoHandle::Inline(writer) => {
                let mut writer = writer.lock();
                writer.run_jobs(vec![job]);
                while writer.background_step() {}
                Ok(())
            }
        }
    }

    /// Sends a job and waits for its result.
    pub async fn send_and_wait<T>(&self, job: impl FnOnce(Reply<T>) -> Job) -> io::Result<T> {
        let (reply, result) = oneshot::channel();
        self.send(job(reply))?;
        result.await.map_err(|_| stopped())?
    }
}

fn stopped() -> io::Error {
    io::Error::other("the store's disk thread has stopped")
}

/// The body of the `raft-io` thread.
pub(crate) fn run(mut writer: Writer, jobs: Receiver) {
    let mut waiting = Vec::new();
    while let Some(arrived) = jobs.take(&writer.wait(), MAX_TURN_JOBS) {
        waiting.extend(arrived);
        if !writer.has_room(&waiting) {
            // The disk is full, so the jobs must wait. Drop the periodic `Reclaim` jobs, which
            // would pile up meanwhile.
            waiting.retain(|job| !matches!(job, Job::Reclaim { .. }));
            continue;
        }
        writer.run_jobs(std::mem::take(&mut waiting));
        if writer.stopping {
            break;
        }
        writer.background_step();
    }
    writer.finish();
}
