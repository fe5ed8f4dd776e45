//! Runs a replica on a simulated disk, for simulations on a paused clock. The disk is in memory,
//! has a configurable latency, and can lose power at any moment. A server never uses this.
//!
//! After a power failure, the disk has everything that was flushed and some prefix of the later
//! writes, as a log-structured database would. The rest of the replica is the production code.

mod disk;
pub(crate) mod links;

use std::sync::Arc;

use openraft::alias::EntryPayloadOf;

pub use self::disk::Disk;
use crate::backup::{self, BackupError, Survivor};
use crate::disk::encryption::KeyRing;
pub use crate::disk::io::simulated::Latency;
use crate::disk::open::{OpenError, open_disk};
use crate::raft::transport::Transport;
use crate::raft::{LogId, TypeConfig, Vote};
pub use crate::replication::digests::Digests;
use crate::store::config::StoreConfig;
use crate::store::{Store, WriterMode};

/// The payload of a log entry.
pub type Payload = EntryPayloadOf<TypeConfig>;

/// A replica's vote and its positions in the log.
#[derive(Clone, Debug, PartialEq)]
pub struct LogPosition {
    /// The vote on its disk.
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    /// The last entry that was applied to its state.
    pub applied: Option<LogId>,
}

/// Copies the data of a stopped replica from `old` to the empty disk `new`, as the only member of a
/// new cluster.
///
/// # Errors
/// The errors are those of [`Survivor::read`] and [`backup::restore`].
pub fn reset(config: &StoreConfig, old: &Disk, new: &Disk) -> Result<(), BackupError> {
    let open = |disk: &Disk| open_disk(config, Box::new(disk.powered()), KeyRing::fixed());
    // Read the old disk into a backup, and restore that backup.
    let mut backup = Survivor::of(open(old)?, config)?.backup;
    let leave_out_nothing = &[];
    backup::write(
        open(new)?,
        config,
        &mut backup,
        leave_out_nothing,
        &mut |_objects_read| true,
    )
    .map(drop)
}

impl Store {
    /// Opens one replica on a simulated disk. `config.backend` and its directories are ignored.
    ///
    /// # Errors
    /// As [`Store::open_with`].
    pub async fn open_simulated(
        config: StoreConfig,
        transport: Arc<dyn Transport>,
        disk: &Disk,
        latency: Latency,
    ) -> Result<Store, OpenError> {
        let recovered = open_disk(&config, Box::new(disk.powered()), KeyRing::fixed())?;
        Store::start(config, recovered, transport, WriterMode::Task(latency)).await
    }

    /// Returns this replica's vote and its positions in the log.
    #[must_use]
    pub fn log_position(&self) -> LogPosition {
        let applied = *self.shared().applied.borrow();
        let tail = self.log().tail.lock();
        LogPosition {
            vote: tail.vote,
            purged: tail.purged,
            last: tail.last,
            applied,
        }
    }

    /// Returns the total size of the log's entries up to `index`, and the total size of the
    /// objects.
    #[must_use]
    pub fn log_and_object_bytes(&self, index: u64) -> (u64, u64) {
        let objects = self.shared().state.read().stored_bytes();
        let tail = self.log().tail.lock();
        let sizes = tail.sizes.range(..=index).map(|(_, size)| u64::from(*size));
        (sizes.sum(), objects)
    }

    /// The log entries that this replica has in memory, in order, starting at the index `from`.
    #[must_use]
    pub fn entries(&self, from: u64) -> Vec<(LogId, Payload)> {
        let tail = self.log().tail.lock();
        tail.entries
            .range(from..)
            .map(|(_, (entry, _))| (entry.log_id, entry.payload.clone()))
            .collect()
    }
}
