//! Detects a disk that is filling up before a write fails.
//!
//! sled cannot continue after ENOSPC, so the thread that writes to the disk keeps a *reserve* of
//! preallocated blocks beyond the ends of the database's files (see `Backend::check_space`). While the
//! reserve cannot be refilled, a leader refuses ordinary writes and says why. Writes in flight use
//! the rest of the reserve, and so do deletions, according to their [`Urgency`]. Once the reserve is
//! almost used up, nothing is written, and writers wait. Reads need no disk. Writes resume when
//! space is freed.
//!
//! A follower reports a full disk in its responses. If the servers with free space are not a
//! quorum, the leader accepts only deletions, because other writes would use up their reserves.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftStateMachine;
use parking_lot::Mutex;

use crate::objects::urgency::Urgency;
use crate::raft::TypeConfig;
use crate::raft::transport::Transport;

/// The size of the preallocated reserve beyond the end of each file.
pub(crate) const RESERVE: u64 = 32 << 20;
/// The reserve is refilled completely once less than this is left, so a full disk is detected while
/// most of the reserve remains.
const REFILL_BELOW: u64 = RESERVE / 8 * 7;
/// A file system with fewer free bytes than this counts as full, even if the reserve is intact.
pub(crate) const SPARE: u64 = 8 << 20;
/// Nothing is written once less than this is left of the reserve. This amount must hold one batch
/// of writes, with sled's overhead.
const MIN_RESERVE: u64 = 8 << 20;
/// This much of the reserve is kept from deletions, so that the server can still restart and be elected.
const KEPT_FROM_DELETIONS: u64 = 12 << 20;
/// This much of the reserve is kept from the updates that follow deletions.
const KEPT_FROM_FOLLOW_UPS: u64 = 20 << 20;

/// Whether a disk has space for more writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskSpace {
    Enough,
    /// Writes in flight fit. New ones need at least this urgency.
    Little(Urgency),
    /// Writes in flight fit, but all new ones should be refused.
    Exhausted,
    /// Nothing may be written.
    None,
}

impl DiskSpace {
    fn admits(self, urgency: impl FnOnce() -> Urgency) -> bool {
        match self {
            DiskSpace::Enough => true,
            DiskSpace::Little(needed) => urgency() >= needed,
            DiskSpace::Exhausted | DiskSpace::None => false,
        }
    }
}

/// Estimated bytes of the records that a store needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InUse {
    pub objects: u64,
    pub log: u64,
}

/// A store's disk space at the last check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The bytes allocated to the store's files, including their reserves.
    pub allocated: u64,
    /// Estimated bytes of the store's objects and log.
    pub in_use: u64,
    /// The number of defragmentations since the process started.
    pub defragmentations: u64,
}

/// Classifies a disk with `left` bytes of reserve. `has_free_space` says whether the file system
/// has free space beyond the reserve.
pub(crate) fn classify(left: u64, has_free_space: bool) -> DiskSpace {
    if left < MIN_RESERVE {
        DiskSpace::None
    } else if has_free_space {
        DiskSpace::Enough
    } else if left >= KEPT_FROM_FOLLOW_UPS {
        DiskSpace::Little(Urgency::FollowUp)
    } else if left >= KEPT_FROM_DELETIONS {
        DiskSpace::Little(Urgency::Deletion)
    } else {
        DiskSpace::Exhausted
    }
}

/// Whether the reserve must be refilled.
pub(crate) fn is_short(left: u64) -> bool {
    left < REFILL_BELOW
}

/// Returns the error message for clients if the voters with free disk space are not a quorum.
/// `full` has the IDs of the replicas whose disks are full.
fn without_majority(voters: impl Iterator<Item = u64>, full: &BTreeSet<u64>) -> Option<String> {
    let (without_space, with_space): (BTreeSet<u64>, BTreeSet<u64>) =
        voters.partition(|id| full.contains(id));
    if with_space.len() > (without_space.len() + with_space.len()) / 2 {
        return None;
    }
    let ids: Vec<String> = without_space.iter().map(u64::to_string).collect();
    let (disks_of, ids_and_verb) = match &ids[..] {
        [one] => ("disk of server", format!("{one} is")),
        all => ("disks of servers", format!("{} are", all.join(" and "))),
    };
    Some(format!(
        "the {disks_of} {ids_and_verb} full: there is no majority of servers with free space. Only deletions are accepted until there is; \
         remove files there or enlarge those disks, and the servers recover automatically",
    ))
}

/// The disk-full alarm. The disk thread sets it, and the rest of the store reads it.
#[derive(Clone)]
pub(crate) struct DiskFullAlarm(Arc<Shared>);

struct Shared {
    /// The space on this replica's disk at the last check.
    space: Mutex<DiskSpace>,
    usage: Mutex<DiskUsage>,
    dir: PathBuf,
    /// The transport, which knows the replicas that have reported a full disk.
    transport: OnceLock<Arc<dyn Transport>>,
}

impl DiskFullAlarm {
    pub fn new(dir: PathBuf) -> Self {
        DiskFullAlarm(Arc::new(Shared {
            space: Mutex::new(DiskSpace::Enough),
            usage: Mutex::default(),
            dir,
            transport: OnceLock::new(),
        }))
    }

    /// Sets the transport through which other replicas report a full disk.
    pub fn set_transport(&self, transport: Arc<dyn Transport>) {
        // It is set only once, when the store starts.
        let _ = self.0.transport.set(transport);
    }

    /// Returns why a leader must refuse a write: its own disk is full, or the voters with free
    /// space are not a quorum. A peer may have reported a full disk before this replica became the
    /// leader. That report counts until the next heartbeat replaces it. `urgency` is called only if
    /// a disk is full.
    pub fn refusal(
        &self,
        raft: &Raft<TypeConfig, impl RaftStateMachine<TypeConfig>>,
        urgency: impl Fn() -> Urgency,
    ) -> Option<String> {
        let own_space = *self.0.space.lock();
        if !own_space.admits(&urgency) {
            return self.message();
        }
        // The own reserve limits what is written, and the followers' reserves drain at the same rate.
        if own_space != DiskSpace::Enough {
            return None;
        }
        let full = self.0.transport.get()?.replicas_with_full_disk();
        if full.is_empty() {
            return None;
        }
        let metrics = raft.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        without_majority(membership.voter_ids(), &full).filter(|_| urgency() < Urgency::Deletion)
    }

    /// Returns the error message for clients while this replica's disk is full or nearly full.
    pub fn message(&self) -> Option<String> {
        let remedy = match *self.0.space.lock() {
            DiskSpace::Enough => return None,
            DiskSpace::Little(_) => {
                "Only deletions are accepted until there is; delete pods and their claims,"
            }
            DiskSpace::Exhausted | DiskSpace::None => "Writes are refused until there is;",
        };
        Some(format!(
            "the disk of this server is full: there is no room in {} for {} MiB more. {remedy} \
             remove files from that disk or enlarge it, and the server recovers automatically",
            self.0.dir.display(),
            RESERVE >> 20
        ))
    }

    pub fn usage(&self) -> DiskUsage {
        *self.0.usage.lock()
    }

    pub fn set_usage(&self, usage: DiskUsage) {
        *self.0.usage.lock() = usage;
    }

    pub fn set(&self, room: DiskSpace) {
        let is_full = room != DiskSpace::Enough;
        let was_full = std::mem::replace(&mut *self.0.space.lock(), room) != DiskSpace::Enough;
        if was_full == is_full {
            return;
        }
        let dir = self.0.dir.display();
        if is_full {
            tracing::error!(%dir, ?room, "the disk is full: writes other than deletions are refused until space is freed");
        } else {
            tracing::info!(%dir, "the disk has free space again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_reserve_decides_whether_writes_fit() {
        for (left, has_free_space, expected) in [
            (RESERVE, true, DiskSpace::Enough),
            (REFILL_BELOW, true, DiskSpace::Enough),
            (
                KEPT_FROM_FOLLOW_UPS,
                false,
                DiskSpace::Little(Urgency::FollowUp),
            ),
            (
                KEPT_FROM_DELETIONS,
                false,
                DiskSpace::Little(Urgency::Deletion),
            ),
            (MIN_RESERVE, false, DiskSpace::Exhausted),
            (MIN_RESERVE - 1, false, DiskSpace::None),
            (0, false, DiskSpace::None),
        ] {
            assert_eq!(
                classify(left, has_free_space),
                expected,
                "{left} {has_free_space}"
            );
        }
        assert!(!is_short(REFILL_BELOW) && is_short(REFILL_BELOW - 1));
    }

    #[test]
    fn writes_are_accepted_while_a_majority_has_free_space() {
        let refused = |voters: &[u64], full: &[u64]| {
            let full = full.iter().copied().collect();
            without_majority(voters.iter().copied(), &full)
        };
        for (voters, full) in [
            (&[1, 2, 3][..], &[2][..]),
            (&[1, 2, 3], &[7, 8]),
            (&[1, 2, 3, 4, 5], &[1, 5]),
            (&[1], &[]),
        ] {
            assert_eq!(refused(voters, full), None, "{voters:?} {full:?}");
        }
        let why = refused(&[1, 2, 3], &[2, 3]).unwrap();
        assert!(
            why.starts_with("the disks of servers 2 and 3 are full"),
            "{why}"
        );
        let why = refused(&[1, 2], &[2]).unwrap();
        assert!(why.starts_with("the disk of server 2 is full"), "{why}");
        assert!(refused(&[1, 2, 3, 4, 5], &[2, 3, 5]).is_some());
    }

    #[test]
    fn the_alarm_names_the_directory() {
        let alarm = DiskFullAlarm::new("/data".into());
        assert_eq!(alarm.message(), None);
        alarm.set(DiskSpace::Exhausted);
        assert!(alarm.message().is_some_and(|text| text.contains("/data")));
        alarm.set(DiskSpace::Enough);
        assert_eq!(alarm.message(), None);
    }
}
