//! Acknowledged writes survive restarts and `kill -9`. A damaged datastore is refused, and the
//! error names the file.
//!
//! The data directory has the database in `sled`, with its main file `db` and two *journal* files
//! for the newest log entries. The file `guard` beside it records what the database must contain.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use caravel_api::{Encoded, Key, KeyRange, Revision};
use caravel_store::{
    Change, EventKind, Expect, Limits, OpenError, Store, StoreConfig, Txn, WatchError, WriteBehind,
};

/// With this configuration, changed objects are written to the database later, in a batch.
fn batching_config(dir: &Path) -> StoreConfig {
    StoreConfig::single(dir.join("data"), dir.join("keys"))
}

/// With this configuration, each changed object is written to the database at once.
fn config(dir: &Path) -> StoreConfig {
    let mut config = batching_config(dir);
    config.limits.behind = WriteBehind::eager();
    config
}

fn key(name: &str) -> Key {
    Key::from(format!("/registry/core/configmaps/default/{name}"))
}

/// Writes an object whose data is `size` times the letter `x`.
fn put(name: &str, size: usize) -> Txn {
    let json = format!(
        r#"{{"metadata":{{"name":"{name}","uid":"uid-{name}"}},"data":"{}"}}"#,
        "x".repeat(size)
    );
    Txn::new().with(Change::Put {
        key: key(name),
        expect: Expect::Any,
        object: Encoded::new(json).unwrap(),
    })
}

/// The key, the revision and the size of each object.
fn contents(store: &Store) -> Vec<(String, u64, usize)> {
    store
        .snapshot()
        .list(&KeyRange::all())
        .map(|entry| (entry.key.to_string(), entry.revision.0, entry.json.len()))
        .collect()
}

#[tokio::test]
async fn a_restart_keeps_all_objects_and_the_identity() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    let mut first_identity = None;
    for round in 0..3 {
        let store = Store::open(config(dir.path())).await.unwrap();
        assert_eq!(contents(&store), expected, "round {round}");
        if round == 0 {
            first_identity = Some(store.identity());
        }
        assert_eq!(Some(store.identity()), first_identity);
        let before = store.snapshot().revision();
        for n in 0..20 {
            // One object is large. The others have a new size in each round.
            let size = if n == 7 { 300_000 } else { 100 * round + n };
            store.commit(put(&format!("n{n}"), size)).await.unwrap();
        }
        store
            .commit(Txn::new().with(Change::Delete {
                key: key("n3"),
                expect: Expect::Any,
            }))
            .await
            .unwrap();
        // There were 20 writes and one deletion.
        assert_eq!(store.snapshot().revision(), Revision(before.0 + 21));
        assert!(store.snapshot().by_uid("uid-n7").unwrap().json.len() > 300_000);
        expected = contents(&store);
        store.shutdown().await;
    }
}

#[tokio::test]
async fn a_watch_resumes_after_a_restart_unless_its_events_have_left_the_log() {
    /// An event's kind and revision, and the object's JSON after and before the change.
    type Seen = (EventKind, Revision, Bytes, Option<Bytes>);
    async fn events(store: &Store, after: Revision) -> Result<Vec<Seen>, WatchError> {
        let mut watch = store.watch(KeyRange::all(), after).await?;
        let events = std::iter::from_fn(|| watch.try_next().unwrap());
        let seen = events.map(|event| {
            let previous = event.previous.as_ref().map(|entry| entry.json.clone());
            (
                event.kind,
                event.revision,
                event.entry.json.clone(),
                previous,
            )
        });
        Ok(seen.collect())
    }
    // With batching, a restart replays the log, which rebuilds the watch history.
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(batching_config(dir.path())).await.unwrap();
    let start = store.snapshot().revision();
    for n in 0..30 {
        let written = store.commit(put(&format!("n{}", n % 7), n)).await.unwrap();
        if n % 4 == 0 {
            let deletion = Txn::delete(key(&format!("n{}", n % 7)), written.revision);
            store.commit(deletion.clone()).await.unwrap();
            // A failed transaction is in the log too, but must produce no event.
            store.commit(deletion).await.unwrap_err();
        }
    }
    let expected = events(&store, start).await.unwrap();
    // There were 30 writes and 8 deletions.
    assert_eq!(expected.len(), 38);
    store.shutdown().await;
    for _ in 0..2 {
        let store = Store::open(batching_config(dir.path())).await.unwrap();
        assert_eq!(events(&store, start).await.unwrap(), expected);
        store.shutdown().await;
    }

    // Once the log is purged, a restart cannot rebuild the events, and the watch must get `Gone`.
    let mut short_log = batching_config(dir.path());
    short_log.limits.log_bytes = 1_000;
    short_log.limits.trim_every = Duration::from_millis(10);
    let store = Store::open(short_log).await.unwrap();
    store.commit(put("last", 0)).await.unwrap();
    while store.status().log_bytes > 2_000 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // So far the log is purged only in memory. One more commit makes sure that the disk thread has
    // begun to purge it on disk too, before the shutdown.
    store.commit(put("last", 1)).await.unwrap();
    store.shutdown().await;
    let store = Store::open(batching_config(dir.path())).await.unwrap();
    assert_eq!(events(&store, start).await, Err(WatchError::Gone));
    assert_eq!(
        events(&store, store.snapshot().revision()).await,
        Ok(vec![])
    );
    store.shutdown().await;
}

#[tokio::test]
async fn purging_the_log_loses_no_objects() {
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits {
        log_bytes: 8_000,
        trim_every: Duration::from_millis(20),
        tail_bytes: 4_000,
        ..Limits::default()
    };
    let store = Store::open(StoreConfig {
        limits,
        ..config(dir.path())
    })
    .await
    .unwrap();
    for n in 0..2_000 {
        store
            .commit(put(&format!("n{}", n % 300), 50))
            .await
            .unwrap();
    }
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while store.status().log_bytes > 1_000_000 && tokio::time::Instant::now() < deadline {
        tokio::task::yield_now().await;
    }
    assert!(store.status().log_bytes < 1_000_000, "{:?}", store.status());
    let expected = contents(&store);
    assert_eq!(expected.len(), 300);
    store.shutdown().await;
    let store = Store::open(StoreConfig {
        limits,
        ..config(dir.path())
    })
    .await
    .unwrap();
    assert_eq!(contents(&store), expected);
    store.shutdown().await;
}

/// Runs in the child process that `kill_minus_nine_loses_nothing_acknowledged` starts and kills.
async fn write_until_killed(dir: &Path) {
    let limits = Limits {
        log_bytes: 300_000,
        trim_every: Duration::from_millis(20),
        ..Limits::default()
    };
    let store = Store::open(StoreConfig {
        limits,
        ..config(dir)
    })
    .await
    .unwrap();
    // The revision at the start differs in each round, so each round writes objects of its own.
    let start = store.snapshot().revision().0;
    let writers = (0..8_u64).map(|writer| {
        let store = store.clone();
        async move {
            for n in 0..=u64::MAX {
                let size = if n % 50 == 3 { 150_000 } else { 200 };
                // Each writer cycles through 40 objects.
                let name = format!("w{writer}-{start}-{}", n % 40);
                let committed = store.commit(put(&name, size)).await.unwrap();
                // Only acknowledged writes are reported to the parent.
                let line = format!("acknowledged {name} {} .\n", committed.revision);
                std::io::stderr().write_all(line.as_bytes()).unwrap();
            }
        }
    });
    futures::future::join_all(writers).await;
}

#[tokio::test]
async fn kill_minus_nine_loses_nothing_acknowledged() {
    // The test starts its own executable again as the writer. This variable marks that child.
    if let Some(dir) = std::env::var_os("CARAVEL_STORE_TEST_DIR") {
        return Box::pin(write_until_killed(Path::new(&dir))).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = std::collections::BTreeMap::<String, u64>::new();
    for round in 0..4 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "restart::kill_minus_nine_loses_nothing_acknowledged",
                "--nocapture",
            ])
            .env("CARAVEL_STORE_TEST_DIR", dir.path())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut seen = 0;
        for line in lines {
            let line = line.unwrap();
            let words: Vec<&str> = line.split(' ').collect();
            // The kill may have truncated the last line. A complete line ends with a dot.
            let ["acknowledged", name, revision, "."] = words[..] else {
                continue;
            };
            acknowledged.insert(name.to_owned(), revision.parse().unwrap());
            seen += 1;
            // Kill the child at a different point in each round.
            if seen == 60 + 47 * round {
                child.kill().unwrap();
            }
        }
        let status = child.wait().unwrap();
        assert_eq!(status.signal(), Some(9), "round {round}: {status}");
        let store = Store::open(config(dir.path())).await.unwrap();
        let snapshot = store.snapshot();
        for (name, revision) in &acknowledged {
            let found = snapshot
                .entry(&key(name))
                .unwrap_or_else(|| panic!("{name} is lost in round {round}"));
            // The object may be newer, because a later write can be durable without being reported.
            assert!(
                found.revision.0 >= *revision,
                "{name}: {} < {revision}",
                found.revision
            );
        }
        store.shutdown().await;
    }
    assert!(acknowledged.len() > 50);
}

/// Returns the error with which the store refuses to open. Fails the test `case` if it opens.
async fn refused(dir: &Path, case: &str) -> OpenError {
    match Store::open(config(dir)).await {
        Ok(_) => panic!("{case}: the store was opened"),
        Err(error) => error,
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Returns a temporary copy of the directory `original`.
fn copy_of(original: &Path) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    copy(original, dir.path());
    dir
}

/// Creates a datastore with 150 objects in `dir`, closes it, and returns its [`contents`].
async fn create_datastore(dir: &Path) -> Vec<(String, u64, usize)> {
    let store = Store::open(config(dir)).await.unwrap();
    for n in 0..150 {
        store.commit(put(&format!("n{n}"), 700)).await.unwrap();
    }
    let created = contents(&store);
    store.shutdown().await;
    created
}

/// Cuts the database file in the directory `data` to half, and removes sled's own snapshot files.
fn halve_database(data: &Path) {
    let path = data.join("sled/db");
    let database = fs::OpenOptions::new().write(true).open(path).unwrap();
    database
        .set_len(database.metadata().unwrap().len() / 2)
        .unwrap();
    for file in fs::read_dir(data.join("sled")).unwrap() {
        let file = file.unwrap();
        if file.file_name().as_encoded_bytes().starts_with(b"snap") {
            fs::remove_file(file.path()).unwrap();
        }
    }
}

fn overwrite_with_junk(path: &Path, offset: u64) {
    use std::os::unix::fs::FileExt;
    const JUNK: [u8; 300] = [0xa5; 300];
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&JUNK, offset).unwrap();
}

#[tokio::test]
async fn a_damaged_datastore_is_refused_and_the_error_names_the_file() {
    let original = tempfile::tempdir().unwrap();
    create_datastore(original.path()).await;

    type Damage<'a> = Box<dyn Fn(&Path) + 'a>;
    // Each case has a name, the file that the error must name, and the damage.
    let cases: Vec<(&str, &str, Damage)> = vec![
        (
            "no database",
            "sled",
            Box::new(|data| fs::remove_dir_all(data.join("sled")).unwrap()),
        ),
        (
            "no guard",
            "guard",
            Box::new(|data| fs::remove_file(data.join("guard")).unwrap()),
        ),
        (
            "an empty guard",
            "guard",
            Box::new(|data| fs::write(data.join("guard"), b"").unwrap()),
        ),
        (
            "a guard of zeros",
            "guard",
            Box::new(|data| fs::write(data.join("guard"), vec![0; 8192]).unwrap()),
        ),
        (
            "an emptied database",
            "sled",
            Box::new(|data| {
                fs::remove_dir_all(data.join("sled")).unwrap();
                fs::create_dir(data.join("sled")).unwrap();
            }),
        ),
        (
            "the database cut to half, and nothing in the journals",
            "sled",
            Box::new(|data| {
                halve_database(data);
                for journal in ["sled/journal-0", "sled/journal-1"] {
                    fs::remove_file(data.join(journal)).unwrap();
                }
            }),
        ),
    ];
    for (name, file, damage) in cases {
        let dir = copy_of(original.path());
        damage(&dir.path().join("data"));
        let error = refused(dir.path(), name).await;
        let text = error.to_string();
        assert!(matches!(error, OpenError::Damaged { .. }), "{name}: {text}");
        assert!(
            text.contains(&format!("data/{file}")) && text.contains("restore a backup"),
            "{name}: {text}"
        );
    }
}

#[tokio::test]
async fn a_truncated_database_loses_nothing_while_the_journals_have_every_write() {
    let original = tempfile::tempdir().unwrap();
    let expected = create_datastore(original.path()).await;
    let dir = copy_of(original.path());
    halve_database(&dir.path().join("data"));
    let store = Store::open(config(dir.path())).await.unwrap();
    assert_eq!(contents(&store), expected);
    store.shutdown().await;
}

#[tokio::test]
async fn overwritten_bytes_are_either_reported_or_lose_nothing() {
    const PLACES_PER_FILE: u64 = 12;
    /// Shifts each overwrite, so that none starts at a round offset.
    const SHIFT: u64 = 777;
    /// Only the start of the journal holds records.
    const USED_JOURNAL_BYTES: u64 = 100_000;
    let original = tempfile::tempdir().unwrap();
    let expected = create_datastore(original.path()).await;
    let database_bytes = fs::metadata(original.path().join("data/sled/db"))
        .unwrap()
        .len();
    let mut noticed = 0;
    for (file, length) in [("db", database_bytes), ("journal-0", USED_JOURNAL_BYTES)] {
        for place in 0..PLACES_PER_FILE {
            let dir = copy_of(original.path());
            let at = length * place / PLACES_PER_FILE + SHIFT;
            overwrite_with_junk(&dir.path().join("data/sled").join(file), at);
            match Store::open(config(dir.path())).await {
                Ok(store) => {
                    assert_eq!(contents(&store), expected, "damage at {at} was served");
                    store.shutdown().await;
                }
                Err(error) => {
                    noticed += 1;
                    assert!(error.to_string().contains("data/sled"), "at {at}: {error}");
                }
            }
        }
    }
    assert!(noticed > 0, "none of the overwrites was detected");
}

#[tokio::test]
async fn opening_needs_the_right_cluster_id_and_encryption_keys() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(config(dir.path())).await.unwrap();
    store.commit(put("a", 10)).await.unwrap();
    store.shutdown().await;
    let raw = fs::read(dir.path().join("data/sled/db")).unwrap();
    assert!(
        !raw.windows(9).any(|window| window == b"xxxxxxxxx"),
        "an object is stored unencrypted"
    );

    // A data directory of another cluster is refused.
    let other_cluster_id = 7;
    let foreign = Store::open(StoreConfig {
        cluster: Some(other_cluster_id),
        ..config(dir.path())
    })
    .await;
    assert!(
        matches!(foreign, Err(OpenError::Config(text)) if text.contains("belongs to another cluster"))
    );
    let renumbered = Store::open(StoreConfig {
        node_id: 2,
        ..config(dir.path())
    });
    let renumbered = renumbered.await.unwrap();
    assert_eq!(
        renumbered.identity().node,
        1,
        "a data directory keeps its node ID"
    );
    renumbered.shutdown().await;
    // The key directory must not be inside the data directory.
    let inside = Store::open(StoreConfig::single(
        dir.path().join("d2"),
        dir.path().join("d2/keys"),
    ))
    .await;
    assert!(matches!(inside, Err(OpenError::Config(_))));

    // The store must not open without its keys, or with a different key under the same ID.
    let keys = dir.path().join("keys");
    caravel_host::files::rename(&keys, dir.path().join("kept")).unwrap();
    assert!(matches!(
        refused(dir.path(), "other keys").await,
        OpenError::Keys(_)
    ));
    fs::create_dir(&keys).unwrap();
    let other_key = [7; 32];
    fs::write(keys.join("store-1.key"), other_key).unwrap();
    fs::set_permissions(
        keys.join("store-1.key"),
        std::os::unix::fs::PermissionsExt::from_mode(0o600),
    )
    .unwrap();
    let text = refused(dir.path(), "other keys").await.to_string();
    assert!(text.contains("keys/store-1.key is damaged"), "{text}");
    // The refused attempts did no harm: with the original keys, the store opens again.
    fs::remove_dir_all(&keys).unwrap();
    caravel_host::files::rename(dir.path().join("kept"), &keys).unwrap();
    let store = Store::open(config(dir.path())).await.unwrap();
    assert_eq!(contents(&store).len(), 1);
    store.shutdown().await;
}
