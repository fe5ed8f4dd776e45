//! Decides how much of the Raft log a replica keeps, and trims the rest (ADR 97).
//!
//! Every replica keeps the newest [`Limits::log_bytes`]. A leader keeps more for a follower that is
//! catching up, until sending a new snapshot would be cheaper. For example, with a limit of 32 MiB
//! and 200 MiB of stored objects, a follower may fall 232 MiB behind.
//!
//! openraft's own purge policy is turned off, because it keeps no entries for a snapshot in flight.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::LogIdOptionExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::disk::disk_space::DiskFullAlarm;
use crate::disk::encryption::Encryptor;
use crate::raft::log::Tail;
use crate::raft::machine::{Raft, SharedState};
use crate::sabotage::{self, Sabotage};
use crate::store::config::Limits;

/// The log may exceed its limit by `limit / SLACK_DIVISOR` bytes before it is trimmed, since each
/// trim costs a flush.
const SLACK_DIVISOR: u64 = 8;
/// Entries older than `log_age` may be trimmed too, but not if that leaves less than this many
/// bytes.
const SHORTEST_LOG: u64 = 2 << 20;

/// The state that the trimming task shares with the connections to followers.
#[derive(Default)]
pub(crate) struct Followers {
    /// The first index that is kept.
    pub log_start: watch::Sender<u64>,
    snapshots: Mutex<BTreeMap<u64, SentSnapshot>>,
}

/// The newest snapshot that was sent to a follower. It is remembered after the transfer, because
/// openraft reports the result a little later.
#[derive(Clone, Copy, Default)]
struct SentSnapshot {
    next_index: u64,
    is_in_flight: bool,
}

impl Followers {
    /// Keeps the entries from `next_index` on for `follower`, at least until the guard is dropped.
    pub fn sending_snapshot(&self, follower: u64, next_index: u64) -> impl Drop + use<'_> {
        struct Guard<'a> {
            followers: &'a Followers,
            follower: u64,
        }
        impl Drop for Guard<'_> {
            fn drop(&mut self) {
                let mut snapshots = self.followers.snapshots.lock();
                snapshots.entry(self.follower).or_default().is_in_flight = false;
            }
        }
        let sent = SentSnapshot {
            next_index,
            is_in_flight: true,
        };
        self.snapshots.lock().insert(follower, sent);
        Guard {
            followers: self,
            follower,
        }
    }
}

/// The facts from which the log's start is decided. Each index is the first one to keep.
#[derive(Clone, Default)]
struct Demands {
    /// The start that the size limit, the age limit and key rotation require.
    wanted: u64,
    /// The oldest entry that may be kept for a follower.
    oldest_allowed: u64,
    /// For each follower that is catching up, the next index that it needs.
    catching_up: Vec<u64>,
}

impl Demands {
    /// Returns the first index to keep. It is `wanted`, unless a follower needs an earlier entry. A
    /// follower that needs an entry before `oldest_allowed` is too far behind, and is disregarded.
    fn log_start(&self) -> u64 {
        let needs = self.catching_up.iter().copied();
        let allowed = needs.filter(|next| *next >= self.oldest_allowed);
        allowed.fold(self.wanted, u64::min)
    }
}

/// A follower's most recent progress.
struct Progress {
    next_index: u64,
    at: Instant,
}

/// The task that trims the log.
pub(crate) struct Retention {
    pub raft: Raft,
    /// The state machine: the stored objects, and the last applied entry.
    pub shared: Arc<SharedState>,
    /// The log's in-memory metadata: its first and last entry, and the entries' sizes.
    pub tail: Arc<Mutex<Tail>>,
    pub encryptor: Arc<Encryptor>,
    pub followers: Arc<Followers>,
    pub alarm: Option<DiskFullAlarm>,
    pub limits: Limits,
    /// A follower whose log has not grown for this long is not catching up.
    pub stall_timeout: Duration,
}

impl Retention {
    /// Repeats these steps every `trim_every`, and returns when Raft has stopped:
    ///
    /// 1. `needed_by_followers` finds the entries that followers still need.
    /// 2. `demands` and `log_start` weigh those needs against the limits.
    /// 3. `purge_before` removes the entries before the resulting start.
    pub async fn run(self) {
        let mut progress = BTreeMap::new();
        // To find the entries that are older than `log_age`, the log's end is sampled at that
        // interval. `recent_end` is the latest sample, and `old_end` is the one before. So every
        // entry before `old_end` is at least `log_age` old.
        let (mut old_end, mut recent_end, mut next_sample) = (0, 0, Instant::now());
        loop {
            sleep(self.limits.trim_every).await;
            if next_sample <= Instant::now() {
                next_sample = Instant::now() + self.limits.reclaim.log_age;
                old_end = recent_end;
                recent_end = self.tail.lock().last.next_index();
            }
            let mut catching_up = self.needed_by_followers(&mut progress);
            // `sabotage` selects a deliberate bug, and only in test builds.
            if sabotage::on(Sabotage::TrimUnderSnapshot) {
                catching_up.clear();
            }
            let start = self.demands(old_end, catching_up).log_start();
            // An entry is never purged before it is applied.
            let start = start.min(self.shared.applied.borrow().next_index());
            let current_start = self.tail.lock().purged.next_index();
            if start <= current_start {
                continue;
            }
            let has_raft_stopped = self.purge_before(start).await.is_none();
            if has_raft_stopped {
                return;
            }
        }
    }

    fn demands(&self, old_end: u64, catching_up: Vec<u64>) -> Demands {
        let object_bytes = self.shared.state.read().stored_bytes();
        let limit = self.limits.log_bytes;
        let is_disk_full = self
            .alarm
            .as_ref()
            .and_then(DiskFullAlarm::message)
            .is_some();
        let tail = self.tail.lock();
        // Entries below this index may be encrypted with an old key, so key rotation needs them
        // trimmed.
        let mut wanted = self.encryptor.old_log_below.load(Ordering::Relaxed);
        // `start_within(bytes)` is the first index from which the log has at most that size.
        if tail.total > limit + limit / SLACK_DIVISOR {
            wanted = wanted.max(tail.start_within(limit));
        }
        // If the log is over twice as large as the objects, a snapshot is cheaper to send. So trim
        // the entries that are older than `log_age`, which are those before `old_end`.
        let worth_keeping = object_bytes.max(SHORTEST_LOG);
        if tail.total > 2 * worth_keeping && old_end > tail.purged.next_index() {
            wanted = wanted.max(tail.start_within(worth_keeping).min(old_end));
        }
        // A leader with a full disk keeps no log beyond the limit for its followers.
        let extra_for_followers = if is_disk_full { 0 } else { object_bytes };
        Demands {
            wanted,
            oldest_allowed: tail.start_within(limit + extra_for_followers),
            catching_up,
        }
    }

    /// Returns the next index of each follower that has made progress within `stall_timeout`.
    /// `progress` is kept between calls, by follower ID.
    fn needed_by_followers(&self, progress: &mut BTreeMap<u64, Progress>) -> Vec<u64> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        // This maps each follower to the last entry that it has. It is empty except on the leader.
        let mut replication = metrics.replication.unwrap_or_default();
        replication.remove(&metrics.id);
        progress.retain(|id, _| replication.contains_key(id));
        let snapshots = self.followers.snapshots.lock();
        let now = Instant::now();
        let mut needed = Vec::new();
        for (id, matched) in replication {
            let sent = snapshots.get(&id).copied().unwrap_or_default();
            // A follower that was sent a snapshot needs only the entries after that snapshot.
            let next_index = matched.next_index().max(sent.next_index);
            let has_whole_log = matched.map(|log_id| log_id.index) == metrics.last_log_index;
            let last = progress.entry(id).or_insert(Progress {
                next_index,
                at: now,
            });
            // Receiving a snapshot, or having the whole log, counts as progress too.
            if last.next_index != next_index || sent.is_in_flight || has_whole_log {
                *last = Progress {
                    next_index,
                    at: now,
                };
            }
            if now - last.at < self.stall_timeout {
                needed.push(next_index);
            }
        }
        needed
    }

    /// Purges the log entries below `start`. Returns `None` if Raft has stopped.
    async fn purge_before(&self, start: u64) -> Option<()> {
        // openraft purges only the entries that its latest snapshot covers, so request a snapshot
        // first, which is cheap. If it is not ready in time, a later call does the purge.
        let mut snapshot = self.raft.watch_snapshot_progress();
        self.raft.trigger().snapshot().await.ok()?;
        let covered = snapshot.wait_until(|last| last.next_index() >= start);
        if timeout(self.limits.trim_every, covered).await.is_ok() {
            self.raft.trigger().purge_log(start - 1).await.ok()?;
            if !sabotage::on(Sabotage::PinLog) {
                // openraft postpones the purge while a replication stream reads those entries.
                // Publishing the new start makes `Link` end such a stream.
                self.followers.log_start.send_replace(start);
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_log_is_kept_only_for_a_follower_that_is_not_too_far_behind() {
        // Each case has the next indexes of the followers, and the expected start of the log.
        for (catching_up, expected) in [
            (&[][..], 80),
            (&[90, 100], 80),
            (&[60, 100], 60),
            (&[50, 60], 50),
            // A follower below `oldest_allowed` is too far behind, and is disregarded.
            (&[49, 100], 80),
            (&[0, 70], 70),
        ] {
            let demands = Demands {
                wanted: 80,
                oldest_allowed: 50,
                catching_up: catching_up.to_vec(),
            };
            assert_eq!(demands.log_start(), expected, "{catching_up:?}");
        }
    }
}
