//! The disk thread's jobs, the handle that submits them, and the thread's loop.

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
use crate::disk::record::Applied;
use crate::entry::Entry;
use crate::keys::KeyError;
use crate::raft::{LogEntry, LogId, TypeConfig, Vote};
use crate::state::State;
use crate::state::redo::Skipped;

/// Jobs taken in one turn.
const TURN: usize = 4096;
const WAITING_BYTES: usize = 256 << 10;

pub(crate) type Reply<T> = oneshot::Sender<io::Result<T>>;

pub(crate) enum Job {
    /// Log entries that continue the log; the callback is for when they are flushed.
    Append(Vec<LogEntry>, IOFlushed<TypeConfig>),
    Vote(Vote, Reply<()>),
    /// Written behind, with what was applied.
    Committed(LogId),
    Truncate {
        from: u64,
        reply: Reply<()>,
    },
    Purge {
        up_to: LogId,
        reply: Reply<()>,
    },
    /// What an applied entry changed; written behind.
    State {
        changed: Vec<(Key, Option<Arc<Entry>>)>,
        skipped: Vec<Skipped>,
        applied: Applied,
    },
    /// Replace the whole state.
    Install {
        state: Arc<State>,
        applied: Applied,
        reply: Reply<()>,
    },
    ReadLog {
        range: Range<u64>,
        reply: Reply<Vec<LogEntry>>,
    },
    /// Seal with another key from now on.
    ChooseKey {
        id: u32,
        reply: Reply<Result<(), KeyError>>,
    },
    /// Check for unused disk space.
    Reclaim {
        in_use: InUse,
        min_waste: u64,
    },
    Shutdown {
        reply: Reply<()>,
    },
}

impl Job {
    /// Whether nobody waits for the job, and it holds little memory. The next job then brings it along.
    pub fn can_wait(&self) -> bool {
        match self {
            Job::State { changed, .. } => {
                let entries = changed.iter().filter_map(|(_, entry)| entry.as_ref());
                entries.map(|entry| entry.json.len()).sum::<usize>() < WAITING_BYTES
            }
            other => matches!(other, Job::Committed(_)),
        }
    }
}

/// Where jobs are sent. In tests without a disk they are done at once, by the sender.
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
            IoHandle::Thread(jobs) => jobs.send(job).then_some(()).ok_or_else(stopped),
            #[cfg(any(test, feature = "test-hooks"))]
            IoHandle::Task(jobs) => jobs.send(job).map_err(|_| stopped()),
            IoHandle::Inline(writer) => {
                let mut writer = writer.lock();
                writer.turn(vec![job]);
                while writer.step() {}
                Ok(())
            }
        }
    }

    /// Sends a job and waits for its answer.
    pub async fn ask<T>(&self, job: impl FnOnce(Reply<T>) -> Job) -> io::Result<T> {
        let (reply, answer) = oneshot::channel();
        self.send(job(reply))?;
        answer.await.map_err(|_| stopped())?
    }
}

fn stopped() -> io::Error {
    io::Error::other("the store's disk thread has stopped")
}

/// The body of the `raft-io` thread.
pub(crate) fn run(mut writer: Writer, jobs: Receiver) {
    let mut waiting = Vec::new();
    while let Some(come) = jobs.take(&writer.wait(), TURN) {
        waiting.extend(come);
        if !writer.has_room(&waiting) {
            // They would pile up for as long as the disk is full.
            waiting.retain(|job| !matches!(job, Job::Reclaim { .. }));
            continue;
        }
        writer.turn(std::mem::take(&mut waiting));
        if writer.stopping {
            break;
        }
        writer.step();
    }
    writer.finish();
}
