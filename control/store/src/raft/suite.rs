//! Runs openraft's own storage test suite on the real disk, and on a fake disk in memory.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tokio::sync::oneshot;

use super::TypeConfig;
use super::log::LogStore;
use super::machine::{SharedState, StateMachine};
use crate::disk::backend::memory::MemoryDisk;
use crate::disk::encryption::KeyRing;
use crate::disk::io::IoHandle;
use crate::disk::open::{Recovered, open, open_memory};
use crate::store::background;
use crate::store::config::StoreConfig;
use crate::watch::WatchCache;

/// Builds the log store and the state machine from an opened store. `start_io` returns the handle
/// through which both write to the disk.
fn parts(
    recovered: Recovered,
    start_io: impl FnOnce(crate::disk::io::Writer) -> IoHandle,
) -> (LogStore, StateMachine) {
    let Recovered {
        writer,
        tail,
        state,
        applied,
        membership,
        ..
    } = recovered;
    let io = start_io(writer);
    let config = StoreConfig::memory();
    let watch_cache = WatchCache::new(Default::default(), state.revision());
    let shared_state = Arc::new(SharedState::new(state, watch_cache, applied));
    (
        LogStore::new(tail, io.clone(), config.supports),
        StateMachine::new(shared_state, applied, membership, io, &config),
    )
}

struct OnSled;

/// The values that the suite keeps alive while it tests a store on the real disk.
struct DiskGuard {
    _dir: tempfile::TempDir,
    _disk_thread_exit: oneshot::Receiver<()>,
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, DiskGuard> for OnSled {
    async fn build(&self) -> Result<(DiskGuard, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::single(dir.path().join("data"), dir.path().join("keys"));
        let mut disk_thread_exit = None;
        let (log, machine) = parts(open(&config).unwrap(), |writer| {
            let (io, exit) = background::start_disk(writer).unwrap();
            disk_thread_exit = Some(exit);
            io
        });
        let guard = DiskGuard {
            _dir: dir,
            _disk_thread_exit: disk_thread_exit.unwrap(),
        };
        Ok((guard, log, machine))
    }
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, ()> for InMemory {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<TypeConfig>> {
        let recovered = open_memory(
            &StoreConfig::memory(),
            MemoryDisk::default(),
            KeyRing::ephemeral(),
        )
        .unwrap();
        let (log, machine) = parts(recovered, |writer| {
            IoHandle::Inline(Arc::new(parking_lot::Mutex::new(writer)))
        });
        Ok(((), log, machine))
    }
}

#[tokio::test]
async fn the_fake_passes_the_openraft_suite() {
    Suite::test_all(InMemory).await.unwrap();
}

#[tokio::test]
async fn the_disk_passes_the_openraft_suite() {
    Suite::test_all(OnSled).await.unwrap();
}

#[tokio::test]
async fn a_read_that_starts_at_a_purged_entry_returns_no_entries() {
    use openraft::RaftLogReader as _;
    use openraft::entry::RaftEntry;
    use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};

    let (term, node_id) = (1, 1);
    let id = |index| super::LogId::new(super::Vote::new(term, node_id).leader_id, index);
    let ((), mut log, _) = InMemory.build().await.unwrap();
    let entries = (0..10).map(|index| RaftEntry::new_blank(id(index)));
    log.blocking_append(entries).await.unwrap();
    log.purge(id(4)).await.unwrap();
    // Each case has the first index that is requested, and the number of entries that are returned.
    for (start, count) in [(0, 0), (4, 0), (5, 5), (7, 3)] {
        let entries = log.limited_get_log_entries(start, 10).await.unwrap();
        assert_eq!(entries.len(), count, "from {start}");
    }
}
