//! Repairs a replica whose objects are unreadable while its log, vote and identity are intact.
//!
//! Raft requires only that a replica keeps its log and its vote. The damaged replica therefore
//! keeps its ID. It rebuilds its objects from its log, if the log is complete, and otherwise copies
//! them from another replica.
//!
//! The damaged objects are dropped only once intact ones are available, because a downgrade can
//! make the objects of all replicas unreadable at once. The database is rewritten, not repaired in
//! place, because sled keeps failing on an unreadable page.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use openraft::BasicNode;
use openraft::alias::SnapshotMetaOf;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::sync::oneshot;

use crate::disk::backend::Backend as _;
use crate::disk::backend::sled::SledBackend;
use crate::disk::io::{Job, Resume, Writer};
use crate::disk::record::{Applied, Identity, names};
use crate::objects::state::Image;
use crate::raft::transport::Target;
use crate::raft::{LogId, TypeConfig};

/// The number of log records that are copied at once.
const COPY_BATCH: usize = 512;

/// Describes a replica whose objects are unreadable.
#[derive(Debug)]
pub struct Lost {
    pub file: PathBuf,
    /// The description of the damage.
    pub what: String,
    pub identity: Identity,
    /// The other replicas, as the damaged replica last knew them.
    pub members: Vec<Target>,
    /// The entry from which the local log continues, or `None` if the log is complete. The
    /// replacement objects must be at least as new as this entry.
    pub(crate) since: Option<LogId>,
}

/// Another replica's state, as far as it had applied the log.
#[derive(Clone)]
pub struct Received {
    pub meta: SnapshotMetaOf<TypeConfig>,
    /// The objects.
    pub image: Image,
}

impl Received {
    /// Whether this state is new enough to replace the lost objects.
    pub(crate) fn can_replace(&self, lost: &Lost) -> bool {
        self.meta.last_log_id >= lost.since
    }
}

/// Returns all members except `me`.
pub(crate) fn others<'a>(
    nodes: impl Iterator<Item = (&'a u64, &'a BasicNode)>,
    me: u64,
) -> Vec<Target> {
    nodes
        .filter(|(id, _)| **id != me)
        .map(|(id, node)| Target {
            id: *id,
            address: node.addr.clone(),
        })
        .collect()
}

/// Copies the log and the metadata to a new database, and atomically exchanges the new database
/// with the damaged one. The new database gets the `received` objects. If there are none, its
/// objects are rebuilt from the log afterwards.
pub(crate) fn copy_to_new_database(
    database: &Path,
    writer: Writer,
    cache_bytes: u64,
    received: Option<Received>,
) -> io::Result<()> {
    let (mut damaged, encryptor) = writer.into_parts();
    let new = database.with_extension("new");
    if new.exists() {
        fs::remove_dir_all(&new)?;
    }
    let mut backend = SledBackend::open(&new, cache_bytes)?;
    let mut records = Vec::new();
    damaged.scan_log(&mut |index, record| {
        records.push((index, record));
        if records.len() >= COPY_BATCH {
            backend.append(std::mem::take(&mut records))?;
            backend.flush_log()?;
        }
        Ok(())
    })?;
    backend.append(records)?;
    // Copy all metadata but `REDO`, which describes the last write of the damaged objects.
    for (name, record) in damaged.meta()? {
        if name != names::REDO {
            backend.put_meta(&name, &record)?;
        }
    }
    backend.flush()?;
    let mut writer = Writer::new(Box::new(backend), encryptor, None, Resume::default());
    if let Some(received) = received {
        install(&mut writer, received)?;
    }
    // Both databases must be closed before their directories are exchanged.
    drop((writer, damaged));
    renameat_with(CWD, &new, CWD, database, RenameFlags::EXCHANGE)?;
    if let Some(dir) = database.parent() {
        File::open(dir)?.sync_all()?;
    }
    fs::remove_dir_all(&new)
}

fn install(writer: &mut Writer, received: Received) -> io::Result<()> {
    let Received {
        meta,
        image: Image(state),
    } = received;
    let applied = Applied {
        log_id: meta.last_log_id,
        membership: meta.last_membership,
        revision: state.revision(),
        level: state.level(),
        count: state.count() as u64,
    };
    let objects = applied.count;
    let (reply, mut installed) = oneshot::channel();
    writer.run_jobs(vec![Job::Install {
        state,
        applied,
        reply,
    }]);
    // The installation runs in steps. Each call returns whether more are due.
    while writer.background_step() {}
    let outcome = installed
        .try_recv()
        .map_err(|_| io::Error::other("the disk did not respond"))?;
    outcome?;
    tracing::warn!(
        objects,
        "repaired: the objects were copied from another server"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Links;
    use crate::disk::open::OpenError;
    use crate::objects::txn::{Change, Expect, Txn};
    use crate::store::Store;
    use crate::store::config::{BackendKind, Limits, StoreConfig, WriteBehind};
    use caravel_api::{Encoded, Key, Revision};
    use openraft::async_runtime::watch::WatchReceiver as _;
    use std::collections::BTreeMap;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    const CLUSTER_ID: u128 = 7;

    fn key(n: usize) -> Key {
        Key::from(format!("/registry/core/configmaps/default/c{n}"))
    }

    fn put(n: usize) -> Txn {
        let object = Encoded::new(format!(r#"{{"metadata":{{"name":"c{n}"}}}}"#)).unwrap();
        Txn::new().with(Change::Put {
            key: key(n),
            expect: Expect::Any,
            object,
        })
    }

    fn config(dir: &Path, id: u64) -> StoreConfig {
        StoreConfig {
            node_id: id,
            cluster: Some(CLUSTER_ID),
            bootstrap: false,
            backend: BackendKind::Sled,
            ..StoreConfig::single(dir.join(id.to_string()), dir.join("keys"))
        }
    }

    /// Overwrites an object with a record that no key decrypts.
    fn corrupt_object(config: &StoreConfig) {
        let mut backend = SledBackend::open(&config.dir.join("sled"), 1 << 20).unwrap();
        let generation = *backend.generations().unwrap().last().unwrap();
        let record = Some(vec![9; 100]);
        backend
            .write_objects(generation, vec![(key(1), record)], None)
            .unwrap();
        backend.flush().unwrap();
    }

    fn object_revisions(store: &Store) -> Vec<(Key, Revision)> {
        let snapshot = store.snapshot();
        let entries = snapshot.state().entries_after(None);
        entries
            .map(|entry| (entry.key.clone(), entry.revision))
            .collect()
    }

    #[tokio::test]
    async fn objects_are_rebuilt_from_a_complete_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = StoreConfig {
            bootstrap: true,
            ..config(dir.path(), 1)
        };
        // Write each object to the database at once, not only to the log.
        config.limits.behind = WriteBehind::eager();
        let store = Store::open(config.clone()).await.unwrap();
        for n in 0..20 {
            store.commit(put(n)).await.unwrap();
        }
        let before = object_revisions(&store);
        store.shutdown().await;
        corrupt_object(&config);
        let store = Store::open(config.clone()).await.unwrap();
        assert_eq!(object_revisions(&store), before);
        store.commit(put(30)).await.unwrap();
        store.shutdown().await;
        let store = Store::open(config).await.unwrap();
        assert_eq!(object_revisions(&store).len(), before.len() + 1);
        store.shutdown().await;
    }

    #[tokio::test]
    async fn without_a_complete_log_objects_are_copied_from_another_replica() {
        let dir = tempfile::tempdir().unwrap();
        let short = Limits {
            log_bytes: 3_000,
            trim_every: Duration::from_millis(10),
            ..Limits::default()
        };
        let config_of = |id| StoreConfig {
            limits: short,
            ..config(dir.path(), id)
        };
        // All replicas share one keys directory, which the first one creates.
        // `links` is the in-memory network between them.
        let links = Links::default();
        let mut stores = BTreeMap::new();
        for id in 1..=3 {
            let opened = Store::open_with(config_of(id), links.transport(id))
                .await
                .unwrap();
            links.join(id, opened.peer());
            stores.insert(id, opened);
        }
        let members = stores.keys().map(|id| (*id, format!("s{id}")));
        stores[&1].form(members.collect()).await.unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        for n in 0..150 {
            while stores[&1].commit(put(n)).await.is_err() {
                assert!(Instant::now() < deadline);
                sleep(Duration::from_millis(10)).await;
            }
        }
        let before = object_revisions(&stores[&1]);
        let revision = stores[&1].snapshot().revision();
        stores[&3].at_least(revision, deadline).await.unwrap();
        // Waits until the start of the log has been purged.
        let raft = stores[&3].members().raft;
        raft.trigger().snapshot().await.unwrap();
        while raft.metrics().borrow_watched().purged.is_none() {
            assert!(Instant::now() < deadline);
            raft.trigger().purge_log(50).await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
        // Replica 3 is damaged, and refuses to start.
        let third = stores.remove(&3).unwrap();
        links.leave(3);
        third.shutdown().await;
        drop(third);
        corrupt_object(&config_of(3));
        let lost = match Store::open_with(config_of(3), links.transport(3)).await {
            Err(OpenError::Lost(lost)) => lost,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("damaged objects are served"),
        };
        let known: Vec<u64> = lost.members.iter().map(|member| member.id).collect();
        assert_eq!(known, [1, 2]);
        assert!(lost.since.is_some(), "the log was not purged");
        // Fetch the state of replica 1.
        let (head, image) = stores[&1].peer().state().await.unwrap().unwrap();
        let received = Received {
            meta: head.meta,
            image,
        };
        let too_old = Received {
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: None,
                ..received.meta.clone()
            },
            ..received.clone()
        };
        // `open_mended` repairs with the given state, and refuses a state that is too old.
        let refused = Store::open_mended(config_of(3), links.transport(3), too_old).await;
        assert!(matches!(refused, Err(OpenError::Lost(_))));
        let third = Store::open_mended(config_of(3), links.transport(3), received)
            .await
            .unwrap();
        links.join(3, third.peer());
        assert_eq!(object_revisions(&third), before);
        // The repaired replica follows new writes, and survives a restart.
        let committed = loop {
            if let Ok(committed) = stores[&1].commit(put(200)).await {
                break committed;
            }
            assert!(Instant::now() < deadline);
        };
        third.at_least(committed.revision, deadline).await.unwrap();
        third.shutdown().await;
        drop(third);
        let third = Store::open_with(config_of(3), links.transport(3))
            .await
            .unwrap();
        assert!(object_revisions(&third).len() >= before.len());
    }
}
