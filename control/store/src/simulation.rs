//! A replica on a disk that lives in memory, is as slow as it is told and can lose power at any moment: for
//! simulations on a paused clock. Never used by a server.
//!
//! The disk keeps what was flushed and, as a log-structured database does, some beginning of what was written since.
//! Everything else of the replica is the real thing.

mod disk;
pub(crate) mod links;

use std::sync::Arc;

use openraft::alias::EntryPayloadOf;

pub use self::disk::Disk;
use crate::backup::{self, BackupError, Survivor};
use crate::config::StoreConfig;
use crate::disk::encryption::KeyRing;
pub use crate::disk::io::simulated::Latency;
use crate::disk::open::{OpenError, open_disk};
use crate::raft::transport::Transport;
use crate::raft::{LogId, TypeConfig, Vote};
pub use crate::replication::digests::Digests;
use crate::store::{Owner, Store};

/// What an entry of the log carries.
pub type Payload = EntryPayloadOf<TypeConfig>;

/// Where a replica is in its log.
#[derive(Clone, Debug, PartialEq)]
pub struct LogPosition {
    /// The vote on its disk.
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    /// What its state is of.
    pub applied: Option<LogId>,
}

/// Writes the data of a stopped replica to the empty disk `new`, as a cluster of one.
///
/// # Errors
/// As [`Survivor::read`] and [`backup::restore`].
pub fn reset(config: &StoreConfig, old: &Disk, new: &Disk) -> Result<(), BackupError> {
    let open = |disk: &Disk| open_disk(config, Box::new(disk.powered()), KeyRing::fixed());
    let mut backup = Survivor::of(open(old)?, config)?.backup;
    backup::write(open(new)?, config, &mut backup, &[], &mut |_| true).map(drop)
}

impl Store {
    /// Opens one replica on a simulated disk. `config.backend` and its directories mean nothing here.
    ///
    /// # Errors
    /// As [`Store::open_with`].
    pub async fn open_simulated(
        config: StoreConfig,
        transport: Arc<dyn Transport>,
        disk: &Disk,
        latency: Latency,
    ) -> Result<Store, OpenError> {
        let found = open_disk(&config, Box::new(disk.powered()), KeyRing::fixed())?;
        Store::start(config, found, transport, Owner::Task(latency)).await
    }

    /// Where this replica is in its log.
    #[must_use]
    pub fn place(&self) -> LogPosition {
        let applied = *self.served().applied.borrow();
        let tail = self.log().tail.lock();
        LogPosition {
            vote: tail.vote,
            purged: tail.purged,
            last: tail.last,
            applied,
        }
    }

    /// The bytes of the log's entries up to `index`, and the bytes of the objects.
    #[must_use]
    pub fn log_and_object_bytes(&self, index: u64) -> (u64, u64) {
        let objects = self.served().state.read().stored_bytes();
        let tail = self.log().tail.lock();
        let sizes = tail.sizes.range(..=index).map(|(_, size)| u64::from(*size));
        (sizes.sum(), objects)
    }

    /// The entries from `from` on that this replica has in memory, in order.
    #[must_use]
    pub fn entries(&self, from: u64) -> Vec<(LogId, Payload)> {
        let tail = self.log().tail.lock();
        tail.entries
            .range(from..)
            .map(|(_, (entry, _))| (entry.log_id, entry.payload.clone()))
            .collect()
    }
}
