//! Tests how a restore replaces the datastore, with a crash or a failure at each step.
//!
//! The new store is written to the directory `PARTIAL`, renamed to `COMMITTED`, and then takes the
//! place of `CURRENT`. `Datastore::lock` completes or discards an interrupted replacement, so
//! locking again simulates a restart.
//!
//! The *enrollment* is the set of files that identify the server as a member of a cluster. A
//! restore creates a new cluster with a new identity, so it replaces the enrollment too.

use super::*;
use caravel_api::{Encoded, Key};
use caravel_store::backup::Survivor;
use caravel_store::keys::KeyRing;
use caravel_store::{Store, Txn};
use std::collections::BTreeMap;

/// Writes a new store into the directory `name`, with the objects of the store in `from`.
fn write(datastore: &Datastore<'_>, name: &str, from: &str) -> Result<()> {
    // `Survivor` reads a stopped store from its disk.
    let backup = Survivor::read(&datastore.store(from))?.backup;
    datastore.write(name, backup, None, &mut |_| ()).map(drop)
}

/// Records that the server belongs to the cluster of the store in the directory `name`.
fn enroll(datastore: &Datastore<'_>, name: &str) -> Result<()> {
    datastore.enroll(backup::open_restored(&datastore.store(name))?)
}

/// A replacement is committed once this many steps have run.
const STEPS_TO_COMMIT: usize = 2;

type Step = fn(&Datastore<'_>) -> Result<()>;

/// The steps of a replacement, in order. The tests simulate a crash by running only the first few.
const STEPS: [Step; 6] = [
    |datastore| write(datastore, PARTIAL, CURRENT),
    |datastore| datastore.rename(PARTIAL, COMMITTED),
    |datastore| enrollment::forget(&datastore.config.etc_dir),
    |datastore| enroll(datastore, COMMITTED),
    |datastore| datastore.move_aside().map(drop),
    |datastore| datastore.rename(COMMITTED, CURRENT),
];

#[tokio::test]
async fn a_crash_after_any_step_leaves_the_old_cluster_or_the_new_one() {
    for done in 1..=STEPS.len() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        let locked = Datastore::lock(&config).unwrap();
        assert!(Datastore::lock(&config).is_err());
        // Set up the old cluster: a store with one object, and a matching enrollment.
        let old = Store::open(locked.current()).await.unwrap();
        let key = Key::from("/registry/core/secrets/kept");
        let object = Encoded::new(r#"{"metadata":{"name":"kept"}}"#).unwrap();
        old.commit(Txn::create(key.clone(), object)).await.unwrap();
        assert!(locked.ensure_stopped().is_err());
        old.shutdown().await;
        locked
            .enroll(format!("{:032x}", old.identity().cluster))
            .unwrap();
        for step in &STEPS[..done] {
            step(&locked).unwrap();
        }
        drop(locked);

        let locked = Datastore::lock(&config).unwrap();
        let store = Store::open(locked.current()).await.unwrap();
        let enrolled = Enrollment::load(&config.etc_dir).unwrap().unwrap();
        let is_committed = done >= STEPS_TO_COMMIT;
        assert!(store.snapshot().entry(&key).is_some(), "step {done}");
        assert_eq!(enrolled.cluster().unwrap(), store.identity().cluster);
        assert_eq!(store.identity() != old.identity(), is_committed);
        // Each restore increases the cluster's generation.
        assert_eq!(store.generation() > 0, is_committed);
        // The old store is kept beside the new one, and no partial store is left.
        let stores = fs::read_dir(&config.data_dir).unwrap().count();
        assert_eq!(stores, 1 + usize::from(is_committed), "step {done}");
        store.shutdown().await;
    }
}

#[tokio::test]
async fn a_restore_to_another_disk_can_be_repeated_or_is_completed() {
    // `CURRENT` (`db`) is a link to another disk, so the new store is written inside it. After the
    // commit, the two entries of the store, `guard` and `sled`, move up into `db`.
    let steps: [Step; 4] = [
        |datastore| write(datastore, PARTIAL_INSIDE, "source"),
        |datastore| datastore.rename(PARTIAL_INSIDE, COMMITTED_INSIDE),
        |datastore| datastore.rename("db/restore.committed/guard", "db/guard"),
        |datastore| datastore.rename("db/restore.committed/sled", "db/sled"),
    ];
    for done in 1..=steps.len() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let config = config_in(dir.path());
        let locked = Datastore::lock(&config).unwrap();
        std::os::unix::fs::symlink(disk.path(), locked.path(CURRENT)).unwrap();
        let source = Store::open(locked.store("source")).await.unwrap();
        let key = Key::from("/registry/core/secrets/kept");
        let object = Encoded::new(r#"{"metadata":{"name":"kept"}}"#).unwrap();
        source
            .commit(Txn::create(key.clone(), object))
            .await
            .unwrap();
        source.shutdown().await;
        for step in &steps[..done] {
            step(&locked).unwrap();
        }
        drop(locked);

        let locked = Datastore::lock(&config).unwrap();
        assert_eq!(
            caravel_store::contains_datastore(disk.path()),
            done >= STEPS_TO_COMMIT
        );
        if done < STEPS_TO_COMMIT {
            // The uncommitted store was discarded, so the restore can run again. It returns `None`,
            // because there is no old store to move aside.
            let backup = Survivor::read(&locked.store("source")).unwrap().backup;
            assert_eq!(locked.replace(backup, None, &mut |_| ()).unwrap(), None);
        }
        let store = Store::open(locked.current()).await.unwrap();
        let enrolled = Enrollment::load(&config.etc_dir).unwrap().unwrap();
        assert!(store.snapshot().entry(&key).is_some(), "step {done}");
        assert_eq!(enrolled.cluster().unwrap(), store.identity().cluster);
        // Only `guard` and `sled` are left.
        assert_eq!(fs::read_dir(disk.path()).unwrap().count(), 2, "step {done}");
        store.shutdown().await;
    }
}

fn config_in(dir: &Path) -> ServerConfig {
    ServerConfig {
        data_dir: dir.join("data"),
        etc_dir: dir.join("etc"),
        ..ServerConfig::default()
    }
}

/// Creates a store with one object, and returns a snapshot of it.
async fn snapshot_of_new_store(config: StoreConfig) -> Vec<u8> {
    let store = Store::open(config).await.unwrap();
    let object = Encoded::new(r#"{"metadata":{"name":"kept"}}"#).unwrap();
    let txn = Txn::create(Key::from("/registry/core/secrets/kept"), object);
    store.commit(txn).await.unwrap();
    let created_at = 7;
    let (_, pieces) = store.backup(created_at, None).await.unwrap();
    let snapshot = pieces.flatten().collect();
    store.shutdown().await;
    snapshot
}

/// Every entry below `dir`, with its mode and the checksum of its content.
fn tree(dir: &Path) -> BTreeMap<PathBuf, (u32, String)> {
    use sha2::Digest as _;
    let mut entries = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let metadata = path.symlink_metadata().unwrap();
        if metadata.is_dir() {
            entries.extend(tree(&path));
        }
        let sum = sha2::Sha256::digest(fs::read(&path).unwrap_or_default());
        entries.insert(path, (metadata.mode(), hex::encode(sum)));
    }
    entries
}

#[tokio::test]
async fn a_failure_at_any_step_changes_nothing() {
    let source = tempfile::tempdir().unwrap();
    let keys = source.path().join("keys");
    let mut ring = KeyRing::open(&keys, true).unwrap();
    // Add a second encryption key, and make it current, so that the restore also has to change the
    // machine's keys.
    ring.add(2, [2; 32]).unwrap();
    ring.choose(2).unwrap();
    let snapshot =
        snapshot_of_new_store(StoreConfig::single(source.path().join("db"), &keys)).await;
    // In the three cases, the machine already has a store, has no data, or has `db` as a link to
    // another disk.
    for machine in ["used", "new", "another disk"] {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        let locked = Datastore::lock(&config).unwrap();
        if machine == "used" {
            // This machine has only key 1, a placeholder for a store, and an enrollment.
            let first = [(1, ring.bytes()[&1])].into();
            caravel_store::keys::take_over(&config.etc_dir.join("keys"), &first, 1).unwrap();
            fs::create_dir_all(config.data_dir.join("db/sled")).unwrap();
            fs::write(config.data_dir.join("db/guard"), "old").unwrap();
            locked.enroll("1".into()).unwrap();
            enrollment::write(&config.etc_dir.join("peer/key.pem"), b"key").unwrap();
        } else if machine == "another disk" {
            fs::create_dir(dir.path().join("disk")).unwrap();
            std::os::unix::fs::symlink(dir.path().join("disk"), locked.path(CURRENT)).unwrap();
        }
        let before = tree(dir.path());
        let replace =
            |bytes: &[u8]| locked.replace(backup::read(bytes, &keys)?, Some(&keys), &mut |_| ());
        replace(&snapshot[..snapshot.len() - 1]).unwrap_err();
        assert_eq!(tree(dir.path()), before, "{machine}: a truncated snapshot");
        // Inject a failure one step later each time, until the replacement runs to its end.
        for step in 0.. {
            locked.steps_before_failure.set(Some(step));
            let Err(error) = replace(&snapshot) else {
                // Guard against a test that passes because hardly any failure was injected.
                assert!(step > 4, "{machine}");
                break;
            };
            assert!(format!("{error:#}").contains("injected"), "{error:#}");
            assert_eq!(tree(dir.path()), before, "{machine}: step {step}");
        }
        backup::open_restored(&locked.current()).unwrap();
    }
}

#[tokio::test]
async fn a_committed_store_that_cannot_be_opened_does_not_block_another_restore() {
    // The directory `name` holds a damaged store if `is_written`, and is empty otherwise. The last
    // case is what release 0.5.0 left on another disk: that release moved the new files into `db`
    // before it had checked that they can be opened.
    for (name, is_written) in [(COMMITTED, true), (COMMITTED, false), (CURRENT, true)] {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        let locked = Datastore::lock(&config).unwrap();
        // `old` is the directory of the intact store.
        let old = if name == CURRENT { "source" } else { CURRENT };
        let snapshot = snapshot_of_new_store(locked.store(old)).await;
        fs::create_dir(locked.path(name)).unwrap();
        if is_written {
            write(&locked, name, old).unwrap();
            fs::write(locked.path(name).join("sled/db"), "").unwrap();
        }
        if name == CURRENT {
            fs::create_dir(locked.path(COMMITTED_INSIDE)).unwrap();
        }
        let before = tree(&config.etc_dir);
        drop(locked);

        let locked = Datastore::lock(&config).unwrap();
        // The restart has set the unusable store aside, without touching the enrollment, the keys
        // or the intact store. Another restore then succeeds.
        assert_eq!(tree(&config.etc_dir), before);
        // `db` still has a store, unless the unusable store was the one in `db`.
        assert_eq!(
            caravel_store::contains_datastore(&locked.path(CURRENT)),
            name != CURRENT
        );
        Survivor::read(&locked.store(old)).unwrap();
        let backup = backup::read(&snapshot[..], &config.etc_dir.join("keys")).unwrap();
        locked.replace(backup, None, &mut |_| ()).unwrap();
    }
}
