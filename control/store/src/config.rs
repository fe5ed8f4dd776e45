//! What a store is opened with, and its limits. Every limit of the store is named here.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::replication::digests::Digests;
use crate::replication::level::Level;
use crate::stubs::Stubs;
use crate::watch::RingLimits;

/// Where a store keeps what must survive a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendKind {
    /// On disk.
    Sled,
    /// Nowhere: for tests and simulations.
    Memory,
}

/// What a store is opened with.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Directory of the database and its guard file; created at the first start.
    pub dir: PathBuf,
    /// Directory of the keys that everything durable is encrypted with; created (0600) at the first start. Must not
    /// lie in `dir`: whoever copies the data must not get the keys with it.
    pub keys_dir: PathBuf,
    pub backend: BackendKind,
    /// The number that a new disk gets. A disk that has one keeps it; a number is never given to another disk.
    pub node_id: u64,
    /// The cluster that a new disk belongs to; a new one of its own where none is named.
    pub cluster: Option<u128>,
    /// Where other replicas reach this one; kept in the membership.
    pub address: String,
    /// Begin a new cluster of this one voter when the directory is empty. Without it an empty replica waits to be added.
    pub bootstrap: bool,
    pub timing: Timing,
    pub limits: Limits,
    pub rings: RingLimits,
    /// The highest level that this replica supports. Lower than the program's only in tests, where it plays an older
    /// release.
    pub supports: Level,
    /// Whether this is an upgrade that may be rolled back, so that the disk must stay readable for the earlier release (ADR 57).
    pub is_on_trial: bool,
    /// Where to write down each state, in tests.
    pub digests: Option<Digests>,
    /// The objects that are not loaded. Only this crate can set it.
    pub stubs: Option<Arc<Stubs>>,
}

impl StoreConfig {
    /// A single voter on disk with default limits.
    pub fn single(dir: impl Into<PathBuf>, keys_dir: impl Into<PathBuf>) -> Self {
        // Nobody waits for a lone voter's heartbeat, and it asks for its own vote at once; an idle one should rest.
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

    /// A single voter that forgets everything when dropped.
    pub fn memory() -> Self {
        // A log that is gone with the process need not be long.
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

/// Raft's clock. One setting for the whole cluster.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
    /// A write that is not acknowledged by then has an unknown outcome.
    pub commit: Duration,
    /// How long a write or a consistent read waits for a leader while there is none.
    pub leader_within: Duration,
    /// A replica that has heard no leader for this long is out of touch.
    pub contact: Duration,
    /// How long sending a whole snapshot to another replica may take.
    pub snapshot: Duration,
    /// A leader keeps no extra log for a follower whose log has not grown for this long.
    pub stall: Duration,
    /// How long a read or a watch waits for a revision that this replica has not reached.
    pub catch_up: Duration,
}

impl Timing {
    /// Milliseconds between heartbeats, and the least after which a silent leader is replaced, where nothing else is said.
    pub const HEARTBEAT_MS: u64 = 65;
    pub const ELECTION_MS: u64 = 330;
    /// The most that a peer's distance adds to its timeout.
    pub(crate) const MAX_ALLOWANCE: Duration = Duration::from_secs(3);

    /// How long a heartbeat or a vote may take: longer than any peer may be silent.
    pub(crate) fn deadline(&self) -> Duration {
        self.election_min + self.election_max + Timing::MAX_ALLOWANCE
    }

    /// A follower waits the most for a leader that it had, and then a random part between the least and the most: 0.8 to 1 s by
    /// default, about what etcd's one time-out of 1 s comes to.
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

/// Bounds of what is under way and of what is kept.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Transactions waiting to be acknowledged; past it they are refused with `Busy`.
    pub proposals: usize,
    /// Bytes of those.
    pub proposal_bytes: usize,
    /// Bytes of transactions that one log entry carries (a larger single transaction has an entry to itself).
    pub entry_bytes: usize,
    /// Bytes of the newest log entries that are kept. A leader keeps more for a follower that is catching up.
    pub log_bytes: u64,
    /// The interval at which the log is trimmed. Entries that are removed soon need not be moved from a journal to sled.
    pub trim_every: Duration,
    /// Bytes of the log's end kept in memory, at most.
    pub tail_bytes: usize,
    /// sled's page cache. It serves only writes, since objects are read from memory.
    pub cache_bytes: u64,
    pub behind: WriteBehind,
    pub reclaim: Reclaim,
}

/// When disk space is returned (ADR 56).
#[derive(Clone, Copy, Debug)]
pub struct Reclaim {
    /// Between two checks.
    pub every: Duration,
    /// Fewer unused bytes are not worth a defragmentation. A journal may have twice as many.
    pub min_waste: u64,
    /// Log entries are kept for lagging replicas at least this long, within `log_bytes`.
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

/// When objects are written to sled. The log has their changes already, and a start replays those that are not written.
#[derive(Clone, Copy, Debug)]
pub struct WriteBehind {
    /// The changes of one object within this time are written once.
    pub span: Duration,
    /// The objects on disk lag by at least this time, so that the replay rebuilds that much watch history.
    pub lag: Duration,
    /// Past so many bytes of changes they do not wait any longer.
    pub bytes: usize,
    /// Bytes written between two flushes, more when much waits: a commit waits for them.
    pub step: usize,
    /// Between two steps that no flush separates.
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
