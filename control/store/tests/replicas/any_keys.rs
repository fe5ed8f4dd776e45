//! Tests that objects with arbitrary keys and sizes survive every form in which the store keeps or
//! sends them: sled, a snapshot transfer, a restored backup, and a *reset*, which makes a new
//! cluster from one stopped replica's disk.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use caravel_api::{Encoded, Key, KeyRange, Revision};
use caravel_store::backup::{self, Survivor};
use caravel_store::{
    Change, CommitError, Excess, Expect, Links, MAX_KEY, MAX_OBJECT, Store, StoreConfig, Txn,
    WriteBehind,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

/// The expected contents: each key that was written, with its object, or `None` if it was deleted.
type Model = BTreeMap<Key, Option<(Revision, Encoded)>>;

const ROLES: &str = "/registry/rbac.authorization.k8s.io/roles/default/";
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns random keys, each of which extends an earlier one.
fn keys(random: &mut StdRng) -> Vec<String> {
    const SUFFIXES: [&str; 9] = [
        "\0",
        "\0\0\0\0\x01",
        "/",
        "//",
        "\x7f",
        "\u{ff}",
        "名",
        "\u{10ffff}",
        "a",
    ];
    let mut keys = Vec::from(["", "/registry/", ROLES].map(String::from));
    // Keys of more than 400 bytes are stored in another layout.
    keys.extend((399..=401).map(|bytes| format!("{ROLES:r<bytes$}")));
    while keys.len() < 50 {
        let times = *[1, 1, 1, 2, 100, 1000, 10_000].choose(random).unwrap();
        let suffix = SUFFIXES.choose(random).unwrap().repeat(times);
        keys.push(keys.choose(random).unwrap().clone() + &suffix);
    }
    keys
}

/// An object with `bytes` of JSON, or the smallest possible object if `bytes` is too small.
fn object(bytes: usize) -> Encoded {
    let json = |data: &str| format!(r#"{{"metadata":{{"resourceVersion":""}},"data":"{data}"}}"#);
    Encoded::new(json(&"x".repeat(bytes.saturating_sub(json("").len())))).unwrap()
}

async fn write(store: &Store, model: &mut Model, key: &str, object: Option<Encoded>) {
    let key = Key::from(key);
    let stored = model.get(&key).cloned().flatten();
    let expect = stored.map_or(Expect::Absent, |(revision, _)| Expect::At(revision));
    let change = match object.clone() {
        Some(object) => Change::Put {
            key: key.clone(),
            expect,
            object,
        },
        None => Change::Delete {
            key: key.clone(),
            expect,
        },
    };
    let committed = store.commit(Txn::new().with(change)).await.unwrap();
    model.insert(key, object.map(|object| (committed.revision, object)));
}

async fn write_some(store: &Store, model: &mut Model, keys: &[String], random: &mut StdRng) {
    for _ in 0..60 {
        // Several sizes are near a multiple of 4 KiB, at which values are split into pieces.
        let bytes = [0, 100, 4040, 4096, 8150, 30_000].choose(random).unwrap();
        let object = object(bytes + random.random_range(0..20));
        let object = random.random_bool(0.8).then_some(object);
        write(store, model, keys.choose(random).unwrap(), object).await;
    }
}

/// Writes until the existing entries are purged from the Raft log. Their changes then exist only in
/// the objects in sled.
async fn trim_log(store: &Store, model: &mut Model) {
    let last = store.status().last_log;
    let deadline = Instant::now() + TIMEOUT;
    while store.status().purged < last {
        assert!(Instant::now() < deadline, "the log was not trimmed");
        write(store, model, "/registry/core/pods/a/b", Some(object(0))).await;
        sleep(Duration::from_millis(20)).await;
    }
}

fn assert_holds(store: &Store, model: &Model, stage: &str) {
    let snapshot = store.snapshot();
    for (key, expected) in model {
        let expected = expected
            .as_ref()
            .map(|(revision, object)| object.at(*revision));
        let found = snapshot.entry(key).map(|entry| entry.json.clone());
        let listed = snapshot.list(&KeyRange::one(key)).count();
        assert!(
            found == expected && listed == usize::from(expected.is_some()),
            "{stage}: the key {:.100} of {} bytes",
            key.escape_debug().to_string(),
            key.len()
        );
    }
    // A restore adds one object, which records how often the cluster was restored (its generation).
    let expected = model.values().flatten().count() + usize::from(store.generation() > 0);
    assert_eq!(store.status().objects, expected, "{stage}");
}

/// sled keeps free segments and replaced pages, so its file is a small multiple of its content.
fn assert_disk_is_bounded(config: &StoreConfig, quota_bytes: u64, stage: &str) {
    let sled = config.dir.join("sled");
    let blobs = fs::read_dir(sled.join("blobs")).unwrap().count();
    // sled would store a large value in a blob file, which might not survive a power failure.
    assert_eq!(blobs, 0, "{stage}: sled never syncs these files");
    let bytes = fs::metadata(sled.join("db")).unwrap().len();
    let limit = 4 * quota_bytes + (8 << 20);
    assert!(bytes <= limit, "{stage}: {bytes} bytes for {quota_bytes}");
}

async fn stop(store: Store, config: &StoreConfig, stage: &str) {
    let quota_bytes = store.snapshot().usage().total();
    store.shutdown().await;
    drop(store);
    assert_disk_is_bounded(config, quota_bytes, stage);
}

async fn assert_opens(config: &StoreConfig, model: &Model, stage: &str) {
    let store = Store::open(config.clone()).await.unwrap();
    assert_holds(&store, model, stage);
    stop(store, config, stage).await;
}

fn config(dir: &Path, name: &str, node_id: u64) -> StoreConfig {
    let mut config = StoreConfig::single(dir.join(name), dir.join("keys"));
    config.node_id = node_id;
    // Write each change to sled at once, and trim the log early.
    config.limits.behind = WriteBehind::eager();
    config.limits.log_bytes = 1000;
    config.limits.trim_every = Duration::from_millis(10);
    config
}

#[tokio::test]
async fn any_key_survives_a_restart_a_transfer_a_restore_and_a_reset() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let random = &mut StdRng::seed_from_u64(seed);
    let keys = keys(random);
    let model = &mut Model::new();
    let dir = tempfile::tempdir().unwrap();

    let first = config(dir.path(), "first", 1);
    let store = Store::open(first.clone()).await.unwrap();
    write_some(&store, model, &keys, random).await;
    let longest = ROLES.to_owned() + &"r".repeat(MAX_KEY - ROLES.len());
    write(&store, model, &longest, Some(object(MAX_OBJECT))).await;
    let refused = store.commit(Txn::create(Key::from(longest + "r"), object(0)));
    assert_eq!(refused.await, Err(CommitError::TooLarge(Excess::Key)));
    assert_holds(&store, model, "write");
    trim_log(&store, model).await;
    stop(store, &first, "write").await;

    // Restart the store, and add a follower over an in-memory network. The log was trimmed, so the
    // follower needs a snapshot transfer.
    let links = Links::default();
    let leader = Store::open_with(first.clone(), links.transport(1));
    let leader = leader.await.unwrap();
    links.join(1, leader.peer());
    assert_holds(&leader, model, "restart");
    let second = StoreConfig {
        bootstrap: false,
        ..config(dir.path(), "second", 2)
    };
    let follower = Store::open_with(second.clone(), links.transport(2));
    let follower = follower.await.unwrap();
    links.join(2, follower.peer());
    leader.members().add(2, "second").await.unwrap();
    write_some(&leader, model, &keys, random).await;
    let caught_up = follower.at_least(leader.snapshot().revision(), Instant::now() + TIMEOUT);
    caught_up.await.unwrap();
    assert_holds(&follower, model, "transfer");

    let (_, pieces) = leader.backup(0, None).await.unwrap();
    let file = Vec::from_iter(pieces).concat();
    links.leave(1);
    links.leave(2);
    stop(follower, &second, "transfer").await;
    stop(leader, &first, "restart").await;

    // Restore the backup, and then reset from the follower's disk, which `Survivor` reads.
    let saved = backup::read(&file[..], &first.keys_dir).unwrap();
    let survivor = Survivor::read(&second).unwrap();
    for (stage, backup) in [("restore", saved), ("reset", survivor.backup)] {
        let config = config(dir.path(), stage, 3);
        backup::restore(&config, backup, &[], &mut |_| ()).unwrap();
        assert_opens(&config, model, stage).await;
    }
}
