//! Tests *feature levels*: the versions of the log entry formats. A cluster uses a level only once
//! all its members support it.
//!
//! One of three replicas imitates an older release. The tests check that all replicas have the same
//! state after every entry, that the level rises once the old replica is upgraded, and that a
//! replica that does not support the level is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use caravel_api::{Encoded, Key, KeyRange, Revision};
use caravel_store::simulation::Digests;
use caravel_store::{
    BackendKind, Change, CommitError, Expect, Level, Links, MemberError, OpenError, RaiseError,
    Store, StoreConfig, Timing, Txn, backup,
};
use tokio::time::{Instant, sleep, timeout};

const OLD: Level = Level::FIRST;
/// Level 2, at which an update may be logged as a delta.
const NEW: Level = Level::SPLICES;
const TIMEOUT: Duration = Duration::from_secs(30);
const CLUSTER_ID: u128 = 7;
/// The number of objects through which `Cluster::write` cycles.
const OBJECTS: u64 = 7;

struct Cluster {
    dir: tempfile::TempDir,
    /// The in-process network between the replicas.
    links: Links,
    stores: BTreeMap<u64, Store>,
    /// For each replica, the hash of its state after each entry that it has applied.
    digests: BTreeMap<u64, Digests>,
}

fn config(dir: &Path, id: u64, supports: Level, digests: &Digests) -> StoreConfig {
    let own = dir.join(id.to_string());
    StoreConfig {
        node_id: id,
        cluster: Some(CLUSTER_ID),
        bootstrap: false,
        backend: BackendKind::Sled,
        supports,
        digests: Some(digests.clone()),
        timing: Timing {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            commit: Duration::from_secs(5),
            ..Timing::default()
        },
        ..StoreConfig::single(own.join("data"), own.join("keys"))
    }
}

fn key(n: u64) -> Key {
    Key::from(format!("/registry/core/configmaps/default/n{n}"))
}

/// An object whose versions differ only in a few bytes.
fn object(n: u64, version: u64) -> Encoded {
    let rest = format!("rest of {n} ").repeat(60);
    let text = format!(r#"{{"metadata":{{"name":"n{n}"}},"a":"{version}","b":"{rest}"}}"#);
    Encoded::new(text).unwrap()
}

/// Returns the `VERSION` in the field `"a":"VERSION"` of an `object`.
fn version_of(json: &str) -> u64 {
    let (_, from_version) = json.split_once(r#""a":""#).unwrap();
    let (version, _) = from_version.split_once('"').unwrap();
    version.parse().unwrap()
}

/// Creates, updates or deletes one object, or makes an update that is meant to conflict. The serial
/// number selects the object and the kind of write.
async fn write_one(store: &Store, serial: u64) {
    let n = serial % OBJECTS;
    let (key, new_object) = (key(n), object(n, serial));
    let is_deletion = serial.is_multiple_of(11);
    let is_meant_to_conflict = serial.is_multiple_of(13);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        // A linearizable read, because the replica's own copy may lag.
        let Ok(snapshot) = store.fresh_snapshot().await else {
            assert!(Instant::now() < deadline, "no quorum for {serial}");
            continue;
        };
        let stored_revision = snapshot.entry(&key).map(|entry| entry.revision);
        let txn = match stored_revision {
            None => Txn::create(key.clone(), new_object.clone()),
            Some(at) if is_deletion => Txn::delete(key.clone(), at),
            Some(at) if is_meant_to_conflict => {
                let wrong_revision = Revision(at.0 + 1);
                Txn::update(key.clone(), at, new_object.clone()).with(Change::Check {
                    key: key.clone(),
                    expect: Expect::At(wrong_revision),
                })
            }
            Some(at) => Txn::update(key.clone(), at, new_object.clone()),
        };
        match store.commit(txn).await {
            Ok(_) => return,
            Err(CommitError::Conflict(..)) if is_meant_to_conflict => return,
            // Read again and retry.
            Err(CommitError::Conflict(..) | CommitError::NoQuorum | CommitError::Unknown) => {
                assert!(Instant::now() < deadline, "{serial} was never written");
            }
            Err(error) => panic!("{serial}: {error}"),
        }
    }
}

impl Cluster {
    /// Starts a cluster of three voters. `supports` has the highest level of each.
    async fn new(supports: [Level; 3]) -> Self {
        let mut cluster = Cluster {
            dir: tempfile::tempdir().unwrap(),
            links: Links::default(),
            stores: BTreeMap::new(),
            digests: BTreeMap::new(),
        };
        for (id, supports) in (1..).zip(supports) {
            cluster.start(id, supports).await;
        }
        let members = (1..=3).map(|id| (id, format!("server-{id}"))).collect();
        cluster.stores[&1].form(members).await.unwrap();
        cluster
    }

    async fn start(&mut self, id: u64, supports: Level) {
        let digests = self.digests.entry(id).or_default();
        let config = config(self.dir.path(), id, supports, digests);
        let store = Store::open_with(config, self.links.transport(id)).await;
        let store = store.unwrap();
        self.links.join(id, store.peer());
        self.stores.insert(id, store);
    }

    async fn stop(&mut self, id: u64) {
        self.links.leave(id);
        let store = self.stores.remove(&id).unwrap();
        store.shutdown().await;
    }

    /// Waits until a replica leads, and returns it.
    async fn leader(&self) -> &Store {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut stores = self.stores.values();
            if let Some(store) = stores.find(|store| store.leadership().borrow().is_some()) {
                return store;
            }
            assert!(Instant::now() < deadline, "nobody leads");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Asks the leader to raise the level, and tells it which level each running member supports.
    async fn raise(&self) -> Result<Level, RaiseError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = self.leader().await;
            let reports = self.stores.iter();
            let reports = reports.map(|(id, store)| (*id, store.supports())).collect();
            let epoch = *leader.leadership().borrow();
            let Some(epoch) = epoch else { continue };
            match leader.raise(epoch, &reports).await {
                Err(RaiseError::Deposed | RaiseError::Unknown) if Instant::now() < deadline => {}
                done => return done,
            }
        }
    }

    /// Makes the writes with these serial numbers, through the running replicas in turn.
    async fn write(&self, serials: Range<u64>) {
        let stores = Vec::from_iter(self.stores.values());
        for serial in serials {
            write_one(stores[serial as usize % stores.len()], serial).await;
        }
    }

    /// Checks that all replicas have applied the same entries, with the same state after each.
    /// Returns the number of entries.
    async fn assert_same_states(&self) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        let applied = |store: &Store| store.log_position().applied;
        let newest = applied(self.leader().await);
        while self.stores.values().any(|store| applied(store) < newest) {
            assert!(Instant::now() < deadline, "a replica does not catch up");
            sleep(Duration::from_millis(10)).await;
        }
        // For each log index: the first digest that was found, and the ID of its replica.
        let mut known: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for (id, digests) in &self.digests {
            for (index, digest) in digests.all() {
                let (first, first_replica) = *known.entry(index).or_insert((digest, *id));
                assert_eq!(
                    first, digest,
                    "replicas {first_replica} and {id} differ after entry {index}"
                );
            }
        }
        // No replica has skipped an entry.
        for (id, digests) in &self.digests {
            let seen: BTreeSet<u64> = digests.all().into_iter().map(|(index, _)| index).collect();
            let last = self.stores[id]
                .log_position()
                .applied
                .map(|applied| applied.index);
            assert!(seen.iter().copied().eq(0..=last.unwrap()), "replica {id}");
        }
        known.len()
    }

    async fn end(mut self) {
        for id in 1..=3 {
            if self.stores.contains_key(&id) {
                self.stop(id).await;
            }
        }
    }
}

fn log_bytes(store: &Store) -> u64 {
    store.status().log_bytes
}

#[tokio::test]
async fn the_level_rises_only_once_every_member_supports_it() {
    let mut cluster = Cluster::new([NEW, NEW, OLD]).await;
    cluster.leader().await;
    cluster.write(0..60).await;
    let bytes_at_level_1 = log_bytes(cluster.leader().await);
    // The level cannot rise while one member does not support the new level.
    let refused = cluster.raise().await.unwrap_err();
    assert_eq!(
        refused,
        RaiseError::Unsupported {
            server: 3,
            level: OLD
        }
    );
    assert!(refused.to_string().contains("server 3"), "{refused}");
    cluster.write(60..80).await;
    let entries = cluster.assert_same_states().await;
    // Most of the 80 writes succeed, and each of those is an entry.
    assert!(entries > 60, "{entries}");
    assert!(cluster.stores.values().all(|store| store.level() == OLD));

    // Nor can it rise while a member is down and has not reported.
    cluster.stop(3).await;
    assert_eq!(cluster.raise().await, Err(RaiseError::Unheard(3)));
    cluster.start(3, NEW).await;
    assert_eq!(cluster.stores[&3].level(), OLD);
    // A learner must support the level too. `admit` adds server 4 as a learner.
    cluster.start(4, OLD).await;
    let leader = cluster.leader().await;
    leader.admit(4, "server-4", OLD).await.unwrap();
    assert_eq!(
        cluster.raise().await,
        Err(RaiseError::Unsupported {
            server: 4,
            level: OLD
        })
    );
    cluster.write(80..92).await;
    cluster.assert_same_states().await;
    let leader = cluster.leader().await;
    // Once the old learner is removed, all members support the new level.
    leader.members().remove(4).await.unwrap();
    cluster.stop(4).await;
    cluster.digests.remove(&4);
    assert_eq!(cluster.raise().await, Ok(NEW));
    // Raising it again changes nothing.
    assert_eq!(cluster.raise().await, Ok(NEW));
    let before = log_bytes(cluster.leader().await);
    cluster.write(100..160).await;
    let bytes_at_level_2 = log_bytes(cluster.leader().await) - before;
    cluster.assert_same_states().await;
    // Each replica has rebuilt the exact bytes of every object from the deltas.
    for (id, store) in &cluster.stores {
        assert_eq!(store.level(), NEW, "{id}");
        let snapshot = store.snapshot();
        for entry in snapshot.list(&KeyRange::all()) {
            let text = std::str::from_utf8(&entry.json).unwrap();
            let n: u64 = entry.meta.name.strip_prefix('n').unwrap().parse().unwrap();
            let expected = object(n, version_of(text)).at(entry.revision);
            assert_eq!(entry.json, expected, "{} on {id}", entry.key);
        }
    }
    // At level 2 an entry carries only what changed, not the whole object.
    assert!(
        bytes_at_level_2 * 2 < bytes_at_level_1,
        "{bytes_at_level_1} bytes before, {bytes_at_level_2} after"
    );

    // The level survives a restart of all replicas.
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.start(id, NEW).await;
        assert_eq!(cluster.stores[&id].level(), NEW);
    }
    cluster.write(160..180).await;
    cluster.assert_same_states().await;
    cluster.end().await;
}

#[tokio::test]
async fn a_replica_that_does_not_support_the_level_is_refused_or_stops() {
    let mut cluster = Cluster::new([NEW, NEW, NEW]).await;
    assert_eq!(cluster.raise().await, Ok(NEW));
    cluster.write(0..10).await;
    cluster.assert_same_states().await;

    // The replica's data has a higher level than the older release supports. The replica refuses to
    // start, and does not report corruption.
    cluster.stop(3).await;
    let older = config(cluster.dir.path(), 3, OLD, &Digests::default());
    let refused = Store::open_with(older, cluster.links.transport(3)).await;
    let refused = refused.err().unwrap();
    assert!(matches!(refused, OpenError::Newer { .. }), "{refused}");
    assert!(
        refused.to_string().contains("supports levels up to 1"),
        "{refused}"
    );
    cluster.start(3, NEW).await;
    cluster.write(10..15).await;
    cluster.assert_same_states().await;

    // A new replica that supports only the old level is not admitted.
    let leader = cluster.leader().await;
    let refused = leader.admit(4, "server-4", OLD).await.unwrap_err();
    assert!(matches!(refused, MemberError::Level { id: 4, .. }));
    assert_eq!(
        refused.to_string(),
        "server 4 supports log entries up to level 1, and the cluster is at level 2: start a newer release on it"
    );
    assert_eq!(leader.members().list().len(), 3);

    // If such a replica is added without that check, it stops at the first unsupported entry, and
    // applies no part of that entry.
    let digests = Digests::default();
    let older = config(cluster.dir.path(), 4, OLD, &digests);
    let store = Store::open_with(older, cluster.links.transport(4)).await;
    let store = store.unwrap();
    cluster.links.join(4, store.peer());
    leader.members().add(4, "server-4").await.unwrap();
    let why = timeout(TIMEOUT, store.failure()).await.unwrap();
    assert!(
        why.contains("is of level 2, and this release supports levels up to 1"),
        "{why}"
    );
    assert!(!store.status().healthy);
    assert_eq!(store.level(), OLD);
    assert!(store.snapshot().list(&KeyRange::all()).next().is_none());
    cluster.links.leave(4);
    store.shutdown().await;
    cluster.end().await;
}

/// Snapshots and backups carry the level. A replica that does not support the level refuses to
/// restore them.
#[tokio::test]
async fn a_snapshot_and_a_backup_carry_the_level() {
    let dir = tempfile::tempdir().unwrap();
    let digests = Digests::default();
    let alone = StoreConfig {
        bootstrap: true,
        ..config(dir.path(), 1, NEW, &digests)
    };
    let store = Store::open(alone.clone()).await.unwrap();
    let commit = async |store: &Store, n: u64| {
        let txn = Txn::create(key(n), object(n, 0));
        store.commit(txn).await.unwrap();
    };
    commit(&store, 1).await;
    let backup_of = async |store: &Store| -> Vec<u8> {
        let (created, scheduled_by) = (7, None);
        let (_head, chunks) = store.backup(created, scheduled_by).await.unwrap();
        chunks.flatten().collect()
    };
    // Take one backup before the level is raised, and one afterwards.
    let before = backup_of(&store).await;
    let epoch = store.leadership().borrow().unwrap();
    let reports = BTreeMap::from([(1, store.supports())]);
    assert_eq!(store.raise(epoch, &reports).await, Ok(NEW));
    commit(&store, 2).await;
    let after = backup_of(&store).await;
    store.shutdown().await;
    drop(store);

    for (name, bytes, level) in [("before", before, OLD), ("after", after, NEW)] {
        let restored = StoreConfig {
            dir: dir.path().join(name),
            cluster: None,
            ..alone.clone()
        };
        let restore_with = |config: &StoreConfig| {
            let backup = backup::read(&bytes[..], &config.keys_dir).unwrap();
            let leave_out: &[KeyRange] = &[];
            backup::restore(config, backup, leave_out, &mut |_progress| ())
        };
        let older = StoreConfig {
            supports: OLD,
            ..restored.clone()
        };
        if level == NEW {
            let refused = restore_with(&older).unwrap_err();
            assert!(
                refused.to_string().contains("supports levels up to 1"),
                "{refused}"
            );
        }
        restore_with(&restored).unwrap();
        let store = Store::open(restored).await.unwrap();
        assert_eq!(store.level(), level, "{name}");
        store.shutdown().await;
    }
}
