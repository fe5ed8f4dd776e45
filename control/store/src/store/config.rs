//! The store's configuration: its directories, Raft's timing, and resource limits.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::objects::stubs::Stubs;
use crate::replication::digests::Digests;
use crate::replication::level::Level;
use crate::watch::RingLimits;

/// Where a store keeps what must survive a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendKind {
    /// In a sled database on disk.
    Sled,
    /// In memory, so nothing survives a restart. For tests and simulations.
    Memory,
}

/// The settings with which a store is opened.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The directory of the database, and of the guard file that detects lost data in it. It is
    /// created at the first start.
    pub dir: PathBuf,
    /// Directory of the keys for encryption at rest; the first key is created (0600) at the first
    /// start. It must be outside `dir`, so that a copy of the data does not include the keys.
    pub keys_dir: PathBuf,
    pub backend: BackendKind,
    /// The Raft node ID for a new data directory. An existing directory keeps its ID, and an ID is
    /// never reused for another directory.
    pub node_id: u64,
    /// The cluster ID for a new data directory, or `None` to generate one. An existing directory
    /// with another ID is refused.
    pub cluster: Option<u128>,
    /// The address at which other replicas reach this replica. It is stored in the Raft membership.
    pub address: String,
    /// Whether an empty directory starts a new cluster with this replica as its only voter. If not,
    /// an empty replica waits to be added to a cluster.
    pub bootstrap: bool,
    pub timing: Timing,
    pub limits: Limits,
    /// The limits of the watch history, which is one ring buffer of events for each kind.
    pub rings: RingLimits,
    /// The highest feature level (version of the log entry formats) that this replica supports.
    /// Only tests lower it, to imitate an older release.
    pub supports: Level,
    /// Whether this process runs an upgrade that may still be rolled back. If so, the data on disk
    /// must stay readable for the earlier release (ADR 57).
    pub is_on_trial: bool,
    /// Records a digest of the state after each entry, for tests that compare replicas.
    pub digests: Option<Digests>,
    /// The key ranges whose objects are loaded only as placeholders, to save memory while a stopped
    /// server's data is read. Only this crate can set it.
    pub stubs: Option<Arc<Stubs>>,
}

impl StoreConfig {
    /// A single voter on disk with default limits.
    pub fn single(dir: impl Into<PathBuf>, keys_dir: impl Into<PathBuf>) -> Self {
        // A single voter has no follower that waits for heartbeats, and elects itself at once. Long
        // timers therefore cause no delay, and they save CPU.
        let timing = Timing {
            heartbeat: Duration::from_millis(500),
            election_min: Duration::from_millis(1500),
            election_max: Duration::from_millis(3000),
            ..Timing::default()
        };
        StoreConfig {
            dir: dir.into(),
            keys_dir: keys_dir.into(),
            backend: BackendKind::Sled,
            node_id: 1,
            cluster: None,
            address: String::new(),
            bootstrap: true,
            timing,
            limits: Limits::default(),
            rings: RingLimits::default(),
            supports: Level::HIGHEST,
            is_on_trial: false,
            digests: None,
            stubs: None,
        }
    }

    /// A single voter that keeps its data in memory only.
    pub fn memory() -> Self {
        // This log is never replayed or replicated, so it can be short.
        let limits = Limits {
            log_bytes: 256 << 10,
            tail_bytes: 4 << 20,
            ..Limits::default()
        };
        StoreConfig {
            backend: BackendKind::Memory,
            limits,
            ..StoreConfig::single("", "")
        }
    }
}

/// Raft's timers and the store's timeouts. All servers of a cluster use the same values.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
    /// A write that is not acknowledged within this time has an unknown outcome.
    pub commit: Duration,
    /// How long a write or a consistent read waits for a leader while there is none.
    pub leader_within: Duration,
    /// A replica that has not heard from a leader for this long has lost contact, and serves no
    /// requests (see `Store::contact`).
    pub contact: Duration,
    /// How long sending a whole snapshot to another replica may take.
    pub snapshot: Duration,
    /// A leader keeps old log entries for a follower that is catching up, unless the follower's log
    /// has not grown for this long.
    pub stall: Duration,
    /// How long a read or a watch waits for a revision that this replica has not reached.
    pub catch_up: Duration,
}

impl Timing {
    /// The default heartbeat interval and minimum election timeout, in milliseconds.
    pub const HEARTBEAT_MS: u64 = 65;
    pub const ELECTION_MS: u64 = 330;
    /// Timeouts are extended for a peer with a long round-trip time, but by at most this much.
    pub(crate) const MAX_ALLOWANCE: Duration = Duration::from_secs(3);

    /// The deadline of a heartbeat or vote request. It is longer than the failure detector's
    /// timeout for any peer.
    pub(crate) fn deadline(&self) -> Duration {
        self.election_min + self.election_max + Timing::MAX_ALLOWANCE
    }

    /// Derives all timers from a heartbeat interval and a minimum election timeout.
    ///
    /// A follower waits `election_max` for a silent leader, and then a random time between
    /// `election_min` and `election_max` before it campaigns. That is 0.8 to 1 s by default, close
    /// to etcd's election timeout of 1 s.
    #[must_use]
    pub fn of(heartbeat_ms: u64, election_ms: u64) -> Self {
        Timing {
            heartbeat: Duration::from_millis(heartbeat_ms),
            election_min: Duration::from_millis(election_ms),
            election_max: Duration::from_millis(election_ms * 3 / 2),
            commit: Duration::from_secs(10),
            leader_within: Duration::from_secs(4),
            contact: Duration::from_secs(10),
            snapshot: Duration::from_secs(600),
            stall: Duration::from_secs(30),
            catch_up: Duration::from_secs(3),
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Timing::of(Timing::HEARTBEAT_MS, Timing::ELECTION_MS)
    }
}

/// Limits on writes in flight, on the log, and on caches.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The most transactions that may be in flight. Further ones are refused with `Busy`.
    pub proposals: usize,
    /// The most bytes of transactions that may be in flight.
    pub proposal_bytes: usize,
    /// Bytes of transactions that one log entry carries (a larger single transaction has an entry
    /// to itself).
    pub entry_bytes: usize,
    /// Bytes of the newest log entries that are kept. A leader keeps more for a follower that is
    /// catching up.
    pub log_bytes: u64,
    /// The interval at which the log is trimmed. New entries are first written to journal files,
    /// and later moved to sled. An entry that is trimmed early enough never has to be moved.
    pub trim_every: Duration,
    /// The most bytes of recent log entries that are kept in memory.
    pub tail_bytes: usize,
    /// sled's page cache. It serves only writes, since objects are read from memory.
    pub cache_bytes: u64,
    /// When changed objects are written to sled.
    pub behind: WriteBehind,
    /// When unused disk space is returned to the file system.
    pub reclaim: Reclaim,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            proposals: 8192,
            proposal_bytes: 64 << 20,
            entry_bytes: 1 << 20,
            log_bytes: 32 << 20,
            trim_every: Duration::from_secs(1),
            tail_bytes: 8 << 20,
            cache_bytes: 8 << 20,
            behind: WriteBehind::default(),
            reclaim: Reclaim::default(),
        }
    }
}

/// Settings for returning unused disk space to the file system (ADR 56).
#[derive(Clone, Copy, Debug)]
pub struct Reclaim {
    /// The interval between checks for unused space.
    pub every: Duration,
    /// The fewest unused bytes that are worth a defragmentation. Each of the log's two journal
    /// files is shrunk once it has twice this many unused bytes.
    pub min_waste: u64,
    /// Log entries are kept for lagging replicas at least this long, as far as `log_bytes` allows.
    pub log_age: Duration,
}

impl Default for Reclaim {
    fn default() -> Self {
        Reclaim {
            every: Duration::from_secs(5),
            min_waste: 16 << 20,
            log_age: Duration::from_secs(300),
        }
    }
}

/// Settings for when changed objects are written to sled. These writes can wait, because the log
/// already has the changes, and the store replays the unwritten ones when it starts. Changes are
/// collected in a batch, the *checkpoint*, which is then written in small *steps*.
#[derive(Clone, Copy, Debug)]
pub struct WriteBehind {
    /// How long a checkpoint collects changes. An object that changes several times within this
    /// span is written once.
    pub span: Duration,
    /// The objects on disk deliberately lag behind the log by at least this long. The replay at
    /// start-up then rebuilds at least that much watch history.
    pub lag: Duration,
    /// Once this many bytes of changes are pending, they are written regardless of `span` and
    /// `lag`.
    pub bytes: usize,
    /// The bytes of objects written in one step, which the next commit may have to wait for. Steps
    /// grow with the amount of pending changes.
    pub step: usize,
    /// The pause between two steps, which ends early if the store flushes its writes.
    pub pace: Duration,
}

impl WriteBehind {
    /// Writes each change at once, for tests of the objects in sled.
    #[cfg(any(test, feature = "test-hooks"))]
    #[must_use]
    pub fn eager() -> Self {
        WriteBehind {
            span: Duration::ZERO,
            lag: Duration::ZERO,
            ..WriteBehind::default()
        }
    }
}

impl Default for WriteBehind {
    fn default() -> Self {
        WriteBehind {
            span: Duration::from_secs(30),
            lag: RingLimits::default().burst,
            bytes: 16 << 20,
            step: 8 << 10,
            pace: Duration::from_millis(5),
        }
    }
}
