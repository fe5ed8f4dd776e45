//! The only writer of a replica's Raft log and objects. It runs on its own thread, with group
//! commit.
//!
//! The writer alternates between turns and steps. A *turn* writes all waiting jobs in order,
//! flushes once, and only then acknowledges them. A *step* does a little of the background work,
//! such as writing the objects whose changes are already in the log, or purging the log.
//!
//! ```text
//! turn (`run_jobs`):          append 7, append 8, flush, acknowledge both
//! step (`background_step`):   write a few changed objects
//! turn (`run_jobs`):          append 9, flush, acknowledge
//! ```
//!
//! The log is written before the commit index, and the commit index before anything that relies on
//! it. Nothing is reported as durable before `flush`, which ends in fdatasync. After a failed write
//! nothing more is attempted, because a later fsync could succeed although data was lost.

use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::time::Instant;

use crate::disk::backend::Backend;
use crate::disk::disk_space::{DiskFullAlarm, DiskSpace};
use crate::disk::encryption::Encryptor;
use crate::disk::guard::Guard;
use crate::disk::keys::KeyError;
use crate::disk::record::{self, names};
use crate::objects::entry::Entry;
use crate::raft::{LogEntry, TypeConfig, Vote};
use crate::sabotage::{self, Sabotage};
use crate::store::latency::Durations;

mod behind;
mod handle;
mod install;
mod queue;
mod reclaim;
pub(crate) mod reencrypt;
mod restore;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod simulated;

pub(crate) use behind::{Behind, COMMIT_INDEX_DELAY, Redone};
pub(crate) use handle::{IoHandle, Job, Reply, run};
use install::Install;
pub(crate) use queue::queue;
use reencrypt::OldRecords;

/// The most records that one step removes or installs.
const STEP_RECORDS: usize = 512;
/// How often a full disk is checked for free space.
const FULL_DISK_CHECK_EVERY: Duration = Duration::from_millis(100);

/// The data that must be durable before a turn's jobs are acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FlushScope {
    Nothing,
    Log,
    All,
}

impl FlushScope {
    fn needed_by(job: &Job) -> Self {
        match job {
            Job::Append(..) => Self::Log,
            Job::Vote(..) | Job::Truncate { .. } | Job::Purge { .. } => Self::All,
            Job::ChooseKey { .. } | Job::Shutdown { .. } => Self::All,
            Job::Committed(_) | Job::State { .. } | Job::Install { .. } => Self::Nothing,
            Job::ReadLog { .. } | Job::Reclaim { .. } => Self::Nothing,
        }
    }
}

/// How long the disk thread may sleep if no job arrives.
pub(crate) enum Wait {
    ForJob,
    AtMost(Duration),
}

/// A job's acknowledgement, which is sent once the turn is flushed.
enum Ack {
    Append(IOFlushed<TypeConfig>),
    Reply(Reply<()>),
    /// The result of switching to another encryption key.
    KeySwitch(Result<(), KeyError>, Reply<Result<(), KeyError>>),
}

impl Ack {
    fn send(self, result: io::Result<()>) {
        match self {
            Self::Append(callback) => callback.io_completed(result),
            // The caller may have stopped waiting.
            Self::Reply(reply) => drop(reply.send(result)),
            Self::KeySwitch(chosen, reply) => drop(reply.send(result.map(|()| chosen))),
        }
    }
}

/// A writer's initial state, as recovered from the disk.
#[derive(Default)]
pub(crate) struct Resume {
    /// The number of the current set of objects. Each installed snapshot gets a new generation.
    pub generation: u64,
    /// One past the last log index; 0 for an empty log.
    pub log_end: u64,
    /// Log records below this index are purged, but may not have been removed from the disk yet.
    pub purged_below: u64,
    pub vote: Option<Vote>,
    /// The generations that an interrupted installation of a snapshot has left on the disk.
    pub obsolete_generations: Vec<u64>,
    /// The records that are still encrypted with an older key.
    pub old_key_records: OldRecords,
    pub behind: Behind,
}

pub(crate) struct Writer {
    backend: Box<dyn Backend>,
    encryptor: Arc<Encryptor>,
    /// A file beside the database that records the vote and the log's end, to detect lost data.
    guard: Option<Guard>,
    generation: u64,
    log_end: u64,
    flushed_log_end: u64,
    vote: Option<Vote>,
    /// Encrypted log records that were not passed to the backend yet.
    unwritten_log: Vec<(u64, Vec<u8>)>,
    /// The changed objects and the commit index, which steps write after the log (write-behind).
    behind: Behind,
    /// Set while steps still have to delete the purged log records below this index.
    pending_removal_below: Option<u64>,
    /// Whether a purge has written the log's new start, but not flushed it. Appends must then flush
    /// that start too, or a crash could lose it and leave a gap in the log.
    purge_unflushed: bool,
    /// One past the last index that was purged, or is being purged.
    purged_below: u64,
    /// The records that are still encrypted with an older key.
    old_key_records: OldRecords,
    /// The snapshot that steps are writing to a new generation.
    install: Option<Install>,
    /// The obsolete generations, which steps delete.
    obsolete_generations: Vec<u64>,
    /// The error of the first failed write. Every later job is refused with it.
    failure: Option<String>,
    stopping: bool,
    flush_durations: Arc<Durations>,
    append_durations: Arc<Durations>,
    alarm: Option<DiskFullAlarm>,
    /// The earliest time of the next step that reclaims disk space.
    reclaim_at: Instant,
    /// The recent peak of the objects' total size, by which `check_waste` notices mass deletions.
    peak_objects: u64,
}

impl Writer {
    pub fn new(
        backend: Box<dyn Backend>,
        encryptor: Arc<Encryptor>,
        guard: Option<Guard>,
        resume: Resume,
    ) -> Self {
        let writer = Writer {
            backend,
            encryptor,
            guard,
            generation: resume.generation,
            log_end: resume.log_end,
            flushed_log_end: resume.log_end,
            vote: resume.vote,
            unwritten_log: Vec::new(),
            behind: resume.behind,
            pending_removal_below: (resume.purged_below > 0).then_some(resume.purged_below),
            purge_unflushed: false,
            purged_below: resume.purged_below,
            old_key_records: resume.old_key_records,
            install: None,
            obsolete_generations: resume.obsolete_generations,
            failure: None,
            stopping: false,
            flush_durations: Arc::default(),
            append_durations: Arc::default(),
            alarm: None,
            reclaim_at: Instant::now(),
            peak_objects: 0,
        };
        writer.publish_old_records();
        writer
    }

    pub fn encryptor(&self) -> Arc<Encryptor> {
        self.encryptor.clone()
    }

    /// The histogram of the time that turns took to make new log entries durable.
    pub fn appends(&self) -> Arc<Durations> {
        self.append_durations.clone()
    }

    /// Returns the backend and the encryptor, without writing anything.
    pub fn into_parts(self) -> (Box<dyn Backend>, Arc<Encryptor>) {
        (self.backend, self.encryptor)
    }

    /// The histogram of flush durations.
    pub fn flushes(&self) -> Arc<Durations> {
        self.flush_durations.clone()
    }

    /// Whether write-behind has pending work, as after a crash while objects were being written.
    #[cfg(test)]
    pub fn has_pending_writes(&self) -> bool {
        self.behind.due_in().is_some()
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn is_stopping(&self) -> bool {
        self.stopping
    }

    /// Starts to monitor the free space of the data directory, and returns its alarm.
    pub fn monitor_space(&mut self, dir: PathBuf) -> DiskFullAlarm {
        self.alarm.insert(DiskFullAlarm::new(dir)).clone()
    }

    /// Whether `jobs` may run now. They wait while the disk is full, unless one is a shutdown.
    /// After a failed write they need no room, because they are only refused.
    fn has_room(&mut self, jobs: &[Job]) -> bool {
        if self.failure.is_some() {
            return true;
        }
        let space = self.backend.check_space();
        if let Some(alarm) = &self.alarm {
            alarm.set(space);
        }
        let is_disk_full = space == DiskSpace::None;
        !is_disk_full || jobs.iter().any(|job| matches!(job, Job::Shutdown { .. }))
    }

    pub fn wait(&self) -> Wait {
        if self.failure.is_some() {
            return Wait::ForJob;
        }
        let alarm = self.alarm.as_ref();
        let is_disk_full = alarm.is_some_and(|alarm| alarm.message().is_some());
        if is_disk_full {
            return Wait::AtMost(FULL_DISK_CHECK_EVERY);
        }
        if self.is_step_due() {
            return Wait::AtMost(Duration::ZERO);
        }
        let guard_sync_in = self.guard.as_ref().and_then(Guard::due_in);
        let due = [self.behind.due_in(), guard_sync_in, self.reclaim_in()];
        match due.into_iter().flatten().min() {
            // `Job::Committed` does not wake this thread, yet its commit index must be written
            // within `COMMIT_INDEX_DELAY`. So sleep no longer than that.
            Some(time) => Wait::AtMost(time.min(COMMIT_INDEX_DELAY)),
            None => Wait::ForJob,
        }
    }

    /// Runs one turn. The acknowledgement of every job gets the result of the whole turn.
    pub fn run_jobs(&mut self, jobs: Vec<Job>) {
        let begun = Instant::now();
        let mut acks = Vec::new();
        let result = match &self.failure {
            Some(why) => {
                jobs.into_iter().for_each(|job| refuse(job, &mut acks));
                Err(io::Error::other(why.clone()))
            }
            None => catch_panic(|| self.write_and_flush(jobs, &mut acks)),
        };
        if let Err(error) = &result
            && self.failure.is_none()
        {
            self.fail(error);
        }
        if result.is_ok() && acks.iter().any(|ack| matches!(ack, Ack::Append(_))) {
            self.append_durations.add(begun.elapsed());
        }
        for ack in acks {
            ack.send(match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
        if self.failure.is_none()
            && let Err(error) = self.update_guard()
        {
            self.fail(&error);
        }
    }

    fn fail(&mut self, error: &io::Error) {
        tracing::error!(%error, "writing to the store's disk failed; this server stops participating in Raft");
        self.failure = Some(format!("the store's disk failed: {error}"));
    }

    /// Jobs after a failure are added to `acks` too, or their callbacks would never be called.
    fn write_and_flush(&mut self, jobs: Vec<Job>, acks: &mut Vec<Ack>) -> io::Result<()> {
        let mut outcome = Ok(());
        let mut scope = FlushScope::Nothing;
        for job in jobs {
            if outcome.is_ok() {
                scope = scope.max(FlushScope::needed_by(&job));
                outcome = self.run_job(job, acks);
            } else {
                refuse(job, acks);
            }
        }
        outcome?;
        self.write_log()?;
        match scope {
            FlushScope::Nothing => Ok(()),
            FlushScope::Log if !self.purge_unflushed => self.flush_log(),
            FlushScope::Log | FlushScope::All => self.flush(),
        }
    }

    /// Runs one job, and adds its acknowledgement to `acks`.
    fn run_job(&mut self, job: Job, acks: &mut Vec<Ack>) -> io::Result<()> {
        match job {
            Job::Append(entries, callback) => {
                acks.push(Ack::Append(callback));
                for entry in entries {
                    let index = entry.log_id.index;
                    let plain = record::log_entry(&entry);
                    let encrypted = self.encryptor.encrypt("log", &index.to_be_bytes(), &plain);
                    self.unwritten_log.push((index, encrypted));
                    self.log_end = index + 1;
                }
            }
            Job::Vote(vote, reply) => {
                acks.push(Ack::Reply(reply));
                self.write_log()?;
                // A new cluster's first server can never become the leader if a crash leaves it
                // with a vote but no log entry. A flush syncs the vote before the log, so flush the
                // first entry before writing the vote.
                if self.flushed_log_end == 0 && self.log_end > 0 {
                    self.flush()?;
                }
                self.put_meta(names::VOTE, &record::vote(&vote))?;
                self.vote = Some(vote);
            }
            Job::Committed(id) => self.behind.note_commit_index(id),
            Job::Truncate { from, reply } => {
                acks.push(Ack::Reply(reply));
                self.write_log()?;
                // Lower the guard first, or a crash could make the shorter log look like data loss.
                if let Some(guard) = &mut self.guard {
                    guard.lower(from)?;
                }
                self.backend.truncate(from)?;
                self.log_end = self.log_end.min(from);
                self.flushed_log_end = self.flushed_log_end.min(from);
                self.old_key_records.log_below = self.old_key_records.log_below.min(from);
                self.publish_old_records();
            }
            Job::Purge { up_to, reply } => {
                acks.push(Ack::Reply(reply));
                self.write_log()?;
                // An entry may be removed only once its changes are in the objects on disk.
                if self.may_purge(up_to) {
                    self.purge(up_to)?;
                }
            }
            // Applied entries have changed these objects. Later steps write them to the disk.
            Job::State {
                changed,
                skipped,
                applied,
            } => self.behind.add(changed, skipped, applied),
            Job::Install {
                state,
                applied,
                reply,
            } => {
                if let Some(replaced) = self.install.take() {
                    self.obsolete_generations.push(replaced.generation);
                    let error = io::Error::other("another snapshot was installed instead");
                    Ack::Reply(replaced.reply).send(Err(error));
                }
                // Steps write the snapshot to an unused generation, and the last one sends `reply`.
                let highest_on_disk = self.backend.generations()?.into_iter().max();
                let generation = 1 + highest_on_disk.unwrap_or(0).max(self.generation);
                self.install = Some(Install {
                    state,
                    generation,
                    after: None,
                    applied,
                    reply,
                });
            }
            Job::ReadLog { range, reply } => {
                self.write_log()?;
                let entries = self.read_log(range);
                drop(reply.send(entries));
            }
            Job::ChooseKey { id, reply } => self.choose_key(id, reply, acks)?,
            Job::Reclaim { in_use, min_waste } => self.check_waste(in_use, min_waste),
            Job::Shutdown { reply } => {
                acks.push(Ack::Reply(reply));
                self.stopping = true;
                self.write_log()?;
                // Flush the log first, because recovery needs it to complete half-written objects.
                self.flush()?;
                self.finish_behind()?;
            }
        }
        Ok(())
    }

    fn read_log(&mut self, range: Range<u64>) -> io::Result<Vec<LogEntry>> {
        let records = self.backend.read_log(range.start, range.end)?;
        records
            .into_iter()
            .map(|(index, encrypted)| decrypt_log_entry(&self.encryptor, index, encrypted))
            .collect()
    }

    /// Does one step of background work. Returns true if more is due.
    pub fn background_step(&mut self) -> bool {
        if self.failure.is_some() {
            return false;
        }
        match catch_panic(|| self.try_step()) {
            Ok(more) => more,
            Err(error) => {
                self.fail(&error);
                false
            }
        }
    }

    /// Advances each kind of background work by one piece.
    fn try_step(&mut self) -> io::Result<bool> {
        self.step_behind()?;
        // The backend's deferred work is to copy log records from its journal to the database.
        if self.backend.has_deferred() {
            self.backend.step_deferred()?;
        }
        if let Some(below) = self.pending_removal_below {
            let is_finished = self.backend.purge(below, STEP_RECORDS)?;
            if is_finished {
                self.pending_removal_below = None;
            }
        }
        if self.install.is_some() {
            self.step_install()?;
        }
        self.step_reencrypt()?;
        if let Some(generation) = self.obsolete_generations.last().copied() {
            let is_finished = self.backend.drop_generation(generation, STEP_RECORDS)?;
            if is_finished {
                self.obsolete_generations.pop();
            }
        }
        self.step_reclaim()?;
        // During a burst of writes, `Guard::advance` syncs periodically. This syncs the last write.
        if let Some(guard) = self.guard.as_mut().filter(|guard| guard.is_due()) {
            guard.sync()?;
        }
        Ok(self.is_step_due())
    }

    fn is_step_due(&self) -> bool {
        self.behind.due_in() == Some(Duration::ZERO)
            || self.backend.has_deferred()
            || self.pending_removal_below.is_some()
            || self.install.is_some()
            || self.old_key_records.scan.is_some()
            || !self.obsolete_generations.is_empty()
    }

    /// Passes the buffered log records to the backend, without flushing them.
    fn write_log(&mut self) -> io::Result<()> {
        if self.unwritten_log.is_empty() {
            return Ok(());
        }
        self.backend.append(std::mem::take(&mut self.unwritten_log))
    }

    fn encrypt_object(&self, entry: &Entry) -> Vec<u8> {
        self.encryptor
            .encrypt("state", entry.key.as_bytes(), &record::object(entry))
    }

    fn put_meta(&mut self, name: &str, record: &[u8]) -> io::Result<()> {
        let encrypted = self.encryptor.encrypt("meta", name.as_bytes(), record);
        self.backend.put_meta(name, &encrypted)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.timed_flush(|backend| backend.flush())?;
        self.purge_unflushed = false;
        Ok(())
    }

    fn flush_log(&mut self) -> io::Result<()> {
        self.timed_flush(|backend| backend.flush_log())
    }

    fn timed_flush(&mut self, sync: fn(&mut dyn Backend) -> io::Result<()>) -> io::Result<()> {
        let begun = Instant::now();
        if !sabotage::on(Sabotage::SkipFlush) {
            sync(&mut *self.backend)?;
        }
        self.flush_durations.add(begun.elapsed());
        self.flushed_log_end = self.log_end;
        self.behind.flushed();
        // A vote is acknowledged only once both the database and the guard file hold it.
        match &self.guard {
            Some(guard) if guard.contents().vote != self.vote => self.update_guard(),
            Some(_) | None => Ok(()),
        }
    }

    /// Records the flushed log index and the vote in the guard file. Appends need not wait for
    /// this, because a guard that lags only weakens the check at the next start.
    fn update_guard(&mut self) -> io::Result<()> {
        match &mut self.guard {
            Some(guard) => guard.advance(self.flushed_log_end, self.vote),
            None => Ok(()),
        }
    }

    /// Writes and flushes everything that is due, before the disk thread exits.
    pub(crate) fn finish(&mut self) {
        if self.failure.is_none()
            && let Err(error) = self.try_finish()
        {
            tracing::error!(%error, "the last flush of the store failed");
        }
    }

    fn try_finish(&mut self) -> io::Result<()> {
        self.write_log()?;
        self.flush()?;
        self.finish_behind()?;
        self.flush()?;
        self.update_guard()?;
        self.guard.as_mut().map_or(Ok(()), Guard::sync)
    }
}

/// The database (sled) panics on some errors, and the waiting callers must still get a result.
fn catch_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|_| Err(io::Error::other("the database panicked")))
}

/// Decrypts and decodes a log record, and checks that it is the entry `index`.
pub(crate) fn decrypt_log_entry(
    encryptor: &Encryptor,
    index: u64,
    encrypted: Vec<u8>,
) -> io::Result<LogEntry> {
    let bad = |what: String| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("log entry {index}: {what}"),
        )
    };
    let record = encryptor
        .decrypt("log", &index.to_be_bytes(), encrypted)
        .map_err(|error| bad(error.to_string()))?;
    let entry = record::read_log_entry(&record)
        .map_err(|error| io::Error::new(error.kind(), format!("log entry {index}: {error}")))?;
    if entry.log_id.index == index {
        Ok(entry)
    } else {
        Err(bad("it is stored under the wrong index".into()))
    }
}

/// Adds a job's acknowledgement to `acks` without running the job. It gets the turn's error.
fn refuse(job: Job, acks: &mut Vec<Ack>) {
    match job {
        Job::Append(_, callback) => acks.push(Ack::Append(callback)),
        Job::Vote(_, reply)
        | Job::Truncate { reply, .. }
        | Job::Purge { reply, .. }
        | Job::Install { reply, .. }
        | Job::Shutdown { reply } => acks.push(Ack::Reply(reply)),
        // These jobs have no reply, or their caller notices that the reply channel was dropped.
        Job::ReadLog { .. }
        | Job::ChooseKey { .. }
        | Job::Committed(_)
        | Job::State { .. }
        | Job::Reclaim { .. } => {}
    }
}
