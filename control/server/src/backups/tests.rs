//! Tests saving, proving and restoring the snapshot files that back up a real store. A snapshot is
//! *proven* if a trial restore of it into a scratch directory succeeded. Its `Proof`, a separate
//! file, records that result.

use super::*;
use crate::backups::last_backup;
use crate::config::ServerConfig;
use crate::datastore::Datastore;
use crate::start::simulation::{Nodes, Server};
use caravel_api::{Encoded, Key, KeyRange};
use caravel_exporter::warnings;
use caravel_store::{Change, Expect, Store, Txn};
use std::time::Duration;

fn config(dir: &Path) -> ServerConfig {
    ServerConfig {
        data_dir: dir.join("data"),
        etc_dir: dir.join("etc"),
        snapshot_retention: 1,
        ..ServerConfig::default()
    }
}

async fn open_store(config: &ServerConfig) -> Store {
    let current = Datastore::lock(config).unwrap().current();
    Store::open(current).await.unwrap()
}

/// Saves a snapshot with a new revision, and so with a new name.
async fn save(config: &ServerConfig, store: &Store) -> upload::Saved {
    let txn = Txn::new().with(Change::Put {
        key: Key::from("/registry/core/secrets/a/b"),
        expect: Expect::Any,
        object: Encoded::new(r#"{"metadata":{"name":"b"}}"#).unwrap(),
    });
    store.commit(txn).await.unwrap();
    Schedule::new(config).save(store).await.unwrap()
}

fn paths(config: &ServerConfig) -> Vec<PathBuf> {
    let found = list(&config.snapshots()).unwrap();
    found.into_iter().map(|file| file.path).collect()
}

/// Returns a copy of `config` with which trial restores fail, because they find no encryption keys.
fn without_keys(config: &ServerConfig) -> ServerConfig {
    ServerConfig {
        etc_dir: config.etc_dir.join("absent"),
        ..config.clone()
    }
}

#[tokio::test]
async fn retention_keeps_the_newest_proven_snapshot_when_later_proofs_fail() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let store = open_store(&config).await;
    let proven = save(&config, &store).await;
    assert_eq!(Proof::load(&proven.path), Proof::Proven);
    save(&without_keys(&config), &store).await;
    let failed = save(&without_keys(&config), &store).await;
    assert!(matches!(Proof::load(&failed.path), Proof::Failed(_)));
    assert_eq!(paths(&config), [proven.path, failed.path.clone()]);

    verify(&failed.path, &config.etc_dir.join("keys"), &mut |_, _| ()).unwrap();
    assert_eq!(Proof::load(&failed.path), Proof::Proven);
    let newest = save(&config, &store).await;
    assert_eq!(paths(&config), [newest.path]);
    // Each directory has only its two expected entries: no scratch directory is left, and no proof
    // file of a deleted snapshot.
    for dir in [&config.data_dir, &config.snapshots()] {
        assert_eq!(fs::read_dir(dir).unwrap().count(), 2);
    }
    store.shutdown().await;
}

#[tokio::test]
async fn only_a_proven_snapshot_counts_as_the_last_backup_and_an_unproven_one_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.snapshot_interval = Duration::from_millis(50);
    let store = open_store(&config).await;
    let server = Server::start(store.clone(), Nodes::default());
    let api = server.await.unwrap().api();
    // Runs the scheduled backups (`follow`) until `is_done`.
    let run_until = async |config: &ServerConfig, is_done: &dyn Fn() -> bool| {
        let waiting = tokio::time::timeout(Duration::from_secs(60), async {
            while !is_done() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        tokio::select! {
            () = Box::pin(follow(api.clone(), Schedule::new(config))) => unreachable!(),
            waited = waiting => waited.unwrap(),
        }
    };
    let is_reported = || {
        let mut active = warnings::active().into_iter();
        active.any(|warning| {
            warning
                .message
                .contains("is not proven: no encryption keys")
        })
    };
    run_until(&without_keys(&config), &is_reported).await;
    let objects = store.snapshot();
    assert!(last_backup::all(&objects).is_empty());
    let mut events = objects.list(&KeyRange::prefix("/registry/"));
    assert!(events.any(|entry| String::from_utf8_lossy(&entry.json).contains("SnapshotNotProven")));
    run_until(&config, &|| !last_backup::all(&store.snapshot()).is_empty()).await;
    store.shutdown().await;
}

#[tokio::test]
async fn without_scratch_space_a_snapshot_is_read_but_not_proven() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let store = open_store(&config).await;
    let file = save(&config, &store).await.path;
    store.shutdown().await;
    let trial_restore = || {
        let backup = open(&file, &config.etc_dir.join("keys"))?;
        verify::try_file(&file, backup, &[dir.path().join("absent")], &mut |_| Ok(()))
    };
    assert!(trial_restore().unwrap().unproven.is_some());
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    assert!(trial_restore().is_err());
}

#[tokio::test]
async fn a_manual_snapshot_counts_as_the_last_backup_only_if_it_is_proven() {
    use futures::TryStreamExt as _;
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let store = open_store(&config).await;
    save(&config, &store).await;
    let without_space = ServerConfig {
        data_dir: dir.path().join("absent"),
        ..config.clone()
    };
    for (config, is_proven) in [(&without_space, false), (&config, true)] {
        let snapshots = manual::ManualSnapshots::new(config);
        let stream = snapshots.save(store.clone(), 7).await.unwrap();
        let messages: Vec<_> = stream.try_collect().await.unwrap();
        assert_eq!(messages.last().unwrap().proven, is_proven);
        assert_eq!(last_backup::all(&store.snapshot()).is_empty(), !is_proven);
        let (file, pieces) = (dir.path().join("saved"), messages.into_iter());
        fs::write(&file, Vec::from_iter(pieces.flat_map(|one| one.piece))).unwrap();
        assert!(is_intact(&file).unwrap());
    }
    store.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_that_is_damaged_later_is_reported_and_displaces_no_good_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.snapshot_retention = 2;
    let store = open_store(&config).await;
    let good = save(&config, &store).await.path;
    let damaged = save(&config, &store).await.path;
    let mut bytes = fs::read(&damaged).unwrap();
    let at = bytes.len() - 50;
    bytes[at] ^= 1;
    fs::write(&damaged, bytes).unwrap();
    let listed = list_checked(&config.snapshots()).unwrap();
    let proofs = Vec::from_iter(listed.into_iter().map(|file| file.proof));
    assert_eq!(proofs, [Proof::Proven, Proof::damaged()]);
    let problems = scrub::problems(&config.snapshots());
    assert!(problems[0].0.contains(damaged.to_str().unwrap()));
    let newest = save(&config, &store).await.path;
    assert_eq!(paths(&config), [good, newest]);
    store.shutdown().await;
}

#[tokio::test]
async fn a_damaged_key_file_neither_encrypts_nor_proves_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let store = open_store(&config).await;
    let keys = config.etc_dir.join("keys");
    let key = fs::read(keys.join("store-1.key")).unwrap();
    fs::write(keys.join("store-1.key"), [0; 32]).unwrap();
    let saved = save(&config, &store).await;
    assert!(matches!(saved.proof, Proof::Failed(_)));
    fs::write(keys.join("store-1.key"), key).unwrap();
    verify(&saved.path, &keys, &mut |_, _| ()).unwrap();
    store.shutdown().await;
}

#[tokio::test]
async fn retention_spares_renamed_and_manual_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let store = open_store(&config).await;
    let path_of = |name: &str| config.snapshots().join(name);
    let first = save(&config, &store).await.path;
    caravel_host::files::rename(first, path_of("before-upgrade.snapshot")).unwrap();
    // No server has scheduled a manual snapshot.
    let (created, scheduled_by) = (7, None);
    let (manual, pieces) = store.backup(created, scheduled_by).await.unwrap();
    fs::write(
        path_of(&file_name(&manual)),
        Vec::from_iter(pieces.flatten()),
    )
    .unwrap();
    save(&config, &store).await;
    assert_eq!(paths(&config).len(), 3);
    store.shutdown().await;
}

#[tokio::test]
async fn a_restore_on_a_new_machine_needs_the_old_keys() {
    let dir = tempfile::tempdir().unwrap();
    let old = config(&dir.path().join("old"));
    let store = open_store(&old).await;
    let saved = save(&old, &store).await;
    store.shutdown().await;
    let config = config(dir.path());
    let mut options = Restore {
        file: &saved.path,
        keys: None,
        replace: false,
    };
    let refused = restore(&config, options, &mut |_, _| ()).unwrap_err();
    let refused = format!("{refused:#}");
    assert!(refused.starts_with("no encryption keys in"), "{refused}");
    assert!(refused.contains("--keys"), "{refused}");
    assert!(!config.data_dir.exists());

    let (keys, mut progress) = (old.etc_dir.join("keys"), None);
    options.keys = Some(&keys);
    let restored = restore(&config, options, &mut |done, total| {
        progress = Some((done, total))
    })
    .unwrap();
    assert_eq!(
        (&restored.head, restored.old_datastore),
        (&saved.head, None)
    );
    assert_eq!(progress, Some((1, 1)));
    // The restore has copied the keys, so this machine can now open the old cluster's backups.
    open(&saved.path, &config.etc_dir.join("keys")).unwrap();

    let revision = || {
        let store = Datastore::lock(&config).unwrap().current();
        backup::Survivor::read(&store).unwrap().backup.head.revision
    };
    let first = revision();
    options.replace = true;
    restore(&config, options, &mut |_, _| ()).unwrap();
    assert_ne!(
        revision(),
        first,
        "a second restore has revisions of its own"
    );
}

#[tokio::test]
async fn a_restore_keeps_the_revocations_and_rotations_of_the_replaced_datastore() {
    const NAMESPACE: &str = "/registry/core/namespaces/kube-system";
    const TOKEN: &str = "/registry/core/secrets/kube-system/join-token-abcdef";
    const REVOCATION: &str = "/registry/caravel/revocations/stolen";
    const LATER: &str = "/registry/core/secrets/a/later";
    let put = |key: &str, uid: &str| Change::Put {
        key: Key::from(key),
        expect: Expect::Any,
        object: Encoded::new(format!(r#"{{"metadata":{{"uid":"{uid}"}}}}"#)).unwrap(),
    };
    let ca = crate::authority::KEY;
    // The expected UIDs are those of the CA, the revocation, the join token and a later Secret.
    for (cluster, expected) in [
        ("same", [Some("new"), Some("machine"), None, None]),
        ("other", [Some("old"), None, Some("token"), None]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let store = open_store(&config).await;
        let before = [put(NAMESPACE, "same"), put(ca, "old"), put(TOKEN, "token")];
        store.commit(Txn::new().with_all(before)).await.unwrap();
        let saved = save(&config, &store).await;
        let (key, expect) = (Key::from(TOKEN), Expect::Any);
        let after = [
            put(NAMESPACE, cluster),
            put(ca, "new"),
            put(REVOCATION, "machine"),
            put(LATER, "later"),
            Change::Delete { key, expect },
        ];
        store.commit(Txn::new().with_all(after)).await.unwrap();
        store.shutdown().await;
        let options = Restore {
            file: &saved.path,
            keys: None,
            replace: true,
        };
        // The second restore replaces the result of the first.
        for _ in 0..2 {
            restore(&config, options, &mut |_, _| ()).unwrap();
        }
        let store = open_store(&config).await;
        let found =
            [ca, REVOCATION, TOKEN, LATER].map(|key| store.snapshot().entry(&Key::from(key)));
        let uids = found
            .each_ref()
            .map(|entry| Some(entry.as_ref()?.meta.uid.as_str()));
        assert_eq!(uids, expected, "{cluster}");
        store.shutdown().await;
    }
}
