//! Rotates the key with which all servers encrypt their data at rest.
//!
//! A replicated record, [`ClusterKeys`], names the current key and, during a rotation, the next
//! one. The record has their IDs and fingerprints, but never the keys themselves. The leader sends
//! the next key to every member over the Raft port, and makes that key current once all members
//! have it on disk. Each server then switches to the new key, re-encrypts its data, and retires the
//! old key. A *retired* key is kept only to read old snapshots. Every step is idempotent, so a new
//! leader continues the rotation.
//!
//! ```text
//! current 1, next 2    the leader distributes key 2
//! current 2            each server uses key 2, re-encrypts, and retires key 1
//! ```

use anyhow::{Context as _, Result};
use caravel_api::{Encoded, Key, KeyRange, Revision};
use caravel_client::describe;
use caravel_peers::discovery::others;
use caravel_peers::membership::Membership;
use caravel_store::keys::{fingerprint, random};
use caravel_store::{
    Change, CommitError, EncryptionStatus, Epoch, Expect, KeyError, Snapshot, Store, Txn,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::Duration;
use tonic::Code;

/// This prefix belongs to no API resource, so no API request can read the record.
const PREFIX: &str = "/registry/caravel/sealing/";
const KEY: &str = "/registry/caravel/sealing/keys";
/// How often a server checks for the next step.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The record's location in the datastore. A restored cluster must not inherit the record.
pub(crate) fn range() -> KeyRange {
    KeyRange::prefix(PREFIX)
}

/// Identifies a key. Two servers that begin a rotation at once may give the same ID to different
/// keys, so the fingerprint is compared too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyRef {
    pub id: u32,
    pub fingerprint: String,
}

/// The cluster's current and next encryption key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterKeys {
    pub current: KeyRef,
    pub next: Option<KeyRef>,
}

/// Why no rotation was begun.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BeginError {
    #[error(
        "key {0} is already being distributed; `caravel certificate keys` shows which servers lack it"
    )]
    UnderWay(u32),
    #[error("{}", describe(.0))]
    Failed(anyhow::Error),
}

/// Returns the stored [`ClusterKeys`] with their revision, or `None` before the first rotation.
pub(crate) fn cluster_keys(snapshot: &Snapshot) -> Result<Option<(ClusterKeys, Revision)>> {
    let Some(entry) = snapshot.entry(&Key::from(KEY)) else {
        return Ok(None);
    };
    let cluster_keys = serde_json::from_slice(&entry.json)
        .context("the record of the cluster's encryption keys cannot be read")?;
    Ok(Some((cluster_keys, entry.revision)))
}

fn put_record(cluster_keys: &ClusterKeys, expect: Expect) -> Result<Txn> {
    let mut record = serde_json::to_value(cluster_keys)?;
    if let Value::Object(members) = &mut record {
        members.insert("metadata".to_owned(), json!({ "name": "keys" }));
    }
    Ok(Txn::new().with(Change::Put {
        key: Key::from(KEY),
        expect,
        object: Encoded::new(record.to_string())?,
    }))
}

/// Begins a rotation: generates a key, saves it on this server, and records it as the next one.
pub(crate) async fn begin(store: &Store) -> Result<u32, BeginError> {
    let failed = |error: anyhow::Error| BeginError::Failed(error);
    let snapshot = store
        .fresh_snapshot()
        .await
        .map_err(|error| failed(error.into()))?;
    let (current, expect) = match cluster_keys(&snapshot).map_err(failed)? {
        Some((stored, revision)) => {
            if let Some(next) = &stored.next {
                return Err(BeginError::UnderWay(next.id));
            }
            (stored.current, Expect::At(revision))
        }
        // Before the first rotation there is no record, so describe the key that this server uses.
        None => {
            let (keys, current) = store.keys();
            let key = keys
                .get(&current)
                .context("this server lacks the current key");
            let fingerprint = fingerprint(key.map_err(failed)?);
            let key_ref = KeyRef {
                id: current,
                fingerprint,
            };
            (key_ref, Expect::Absent)
        }
    };
    let next = new_key(store, current.id + 1).await.map_err(failed)?;
    record_next(store, current, next, expect).await
}

/// Records `next` as the next key and returns its ID, unless another rotation began first.
async fn record_next(
    store: &Store,
    current: KeyRef,
    next: KeyRef,
    expect: Expect,
) -> Result<u32, BeginError> {
    let id = next.id;
    let cluster_keys = ClusterKeys {
        current,
        next: Some(next),
    };
    let txn = put_record(&cluster_keys, expect).map_err(BeginError::Failed)?;
    match store.commit(txn).await {
        Ok(_) => Ok(id),
        // Another rotation began first. The new key stays unused on this server, and is later
        // retired with the current key.
        Err(CommitError::Conflict(..)) => {
            let winner = newest_key_id(store).await.map_err(BeginError::Failed)?;
            Err(BeginError::UnderWay(winner))
        }
        Err(error) => Err(BeginError::Failed(error.into())),
    }
}

async fn newest_key_id(store: &Store) -> Result<u32> {
    let snapshot = store.fresh_snapshot().await?;
    let (keys, _) = cluster_keys(&snapshot)?.context("no rotation is recorded")?;
    Ok(keys.next.unwrap_or(keys.current).id)
}

/// Generates and saves a key whose ID is at least `min_id`.
async fn new_key(store: &Store, min_id: u32) -> Result<KeyRef> {
    let store = store.clone();
    let generated = caravel_host::try_spawn_blocking(move || -> Result<KeyRef> {
        let (id, key) = (store.unused_key()?.max(min_id), random());
        store.hold_key(id, key)?;
        Ok(KeyRef {
            id,
            fingerprint: fingerprint(&key),
        })
    });
    generated.await.context("generate a key")?
}

/// A server's next step in a key rotation.
#[derive(Debug, PartialEq, Eq)]
enum KeyAction {
    Nothing,
    /// Encrypt with this key, which this server has.
    Use(u32),
    /// Fetch this key from another server.
    Fetch(KeyRef),
    /// Send the next key, which this server has, to every member.
    Distribute(KeyRef),
    /// Choose another next key, because this server has a different key with that ID.
    Replace(KeyRef),
    /// Retire this key, with which no data is encrypted any more.
    Retire(u32),
}

/// Whether this server's key with some ID matches the cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LocalKey {
    Same,
    Other,
    None,
}

/// Chooses this server's next step, which `reconcile` carries out. In order of priority:
///
/// 1. Switch to the cluster's current key.
/// 2. During a rotation, the leader distributes the next key, and followers wait.
/// 3. Retire an old key, once all data is re-encrypted.
fn decide(
    cluster_keys: Option<&ClusterKeys>,
    encryption: &EncryptionStatus,
    local_key: impl Fn(&KeyRef) -> LocalKey,
    leads: bool,
) -> KeyAction {
    if let Some(cluster_keys) = cluster_keys {
        // Switch only to a higher ID. The record names a lower ID only if the record comes from a
        // backup that is older than this server's key.
        if cluster_keys.current.id > encryption.key {
            return match local_key(&cluster_keys.current) {
                LocalKey::Same => KeyAction::Use(cluster_keys.current.id),
                LocalKey::None | LocalKey::Other => KeyAction::Fetch(cluster_keys.current.clone()),
            };
        }
        if let Some(next) = &cluster_keys.next {
            if !leads {
                return KeyAction::Nothing;
            }
            return match local_key(next) {
                LocalKey::Same => KeyAction::Distribute(next.clone()),
                LocalKey::None => KeyAction::Fetch(next.clone()),
                LocalKey::Other => KeyAction::Replace(next.clone()),
            };
        }
    }
    // `encryption.key` is the ID of the key in use, and `holds` has the IDs of all local keys.
    let old = encryption.holds.iter().find(|id| **id < encryption.key);
    match old {
        Some(old) if !encryption.is_reencrypting() => KeyAction::Retire(*old),
        _ => KeyAction::Nothing,
    }
}

/// The members that failed when a key was fetched from, or sent to, all others.
#[derive(Debug, Default, PartialEq, Eq)]
struct Failures {
    /// The members that did not respond.
    silent: Vec<u64>,
    /// The members that refused the key, and would refuse it again.
    refused: Vec<u64>,
}

/// Carries out this server's part of every rotation. It never returns.
pub(crate) async fn follow(membership: Membership) {
    let mut logged_silent = Vec::new();
    loop {
        match reconcile(&membership).await {
            Ok(failures) => {
                if failures.silent != logged_silent && !failures.silent.is_empty() {
                    tracing::warn!(servers = ?failures.silent, "the new encryption key waits for unreachable servers");
                }
                logged_silent = failures.silent;
            }
            Err(error) => tracing::warn!("rotating the encryption key: {}", describe(&error)),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The stored record, as read by the leader. An update fails once `revision` or `epoch` is outdated.
struct LeaderRecord {
    keys: ClusterKeys,
    revision: Revision,
    epoch: Epoch,
}

async fn reconcile(membership: &Membership) -> Result<Failures> {
    let store = membership.store();
    let snapshot = store.snapshot();
    let stored = cluster_keys(&snapshot)?;
    // The epoch identifies the leader's term. It is `Some` only on the leader.
    let epoch = *store.leadership().borrow();
    let (held, _) = store.keys();
    let local_key = |key_ref: &KeyRef| match held.get(&key_ref.id) {
        Some(key) if fingerprint(key) == key_ref.fingerprint => LocalKey::Same,
        Some(_) => LocalKey::Other,
        None => LocalKey::None,
    };
    let action = decide(
        stored.as_ref().map(|(keys, _)| keys),
        &store.encryption_status(),
        local_key,
        epoch.is_some(),
    );
    let leader_record = match (stored, epoch) {
        (Some((keys, revision)), Some(epoch)) => Some(LeaderRecord {
            keys,
            revision,
            epoch,
        }),
        _ => None,
    };
    match (action, leader_record) {
        (KeyAction::Nothing, _) => {}
        (KeyAction::Use(id), _) => {
            let _stall_guard = caravel_supervisor::busy();
            store.use_key(id).await?;
        }
        (KeyAction::Retire(id), _) => {
            let _stall_guard = caravel_supervisor::busy();
            let store = store.clone();
            caravel_host::try_spawn_blocking(move || store.retire_key(id)).await??;
            tracing::info!(key = id, "no record needs this key any more: it is retired");
        }
        (KeyAction::Fetch(key_ref), leader_record) => {
            let (found, failures) = fetch(membership, &key_ref).await;
            if let Some(key) = found {
                save_key(store, key_ref.id, key).await?;
            } else if failures.silent.is_empty()
                && let Some(record) = &leader_record
                && record.keys.next.as_ref() == Some(&key_ref)
            {
                // No member has the key: the server that generated it has left the cluster.
                replace_next_key(store, record).await?;
            }
            return Ok(failures);
        }
        (KeyAction::Distribute(next), Some(record)) => {
            let key = held
                .get(&next.id)
                .copied()
                .context("store the new encryption key")?;
            let failures = distribute(membership, next.id, key).await;
            if !failures.refused.is_empty() {
                // A member uses this ID for another key.
                replace_next_key(store, &record).await?;
            } else if failures.silent.is_empty() {
                // Every member has the key, so it becomes current.
                let settled = ClusterKeys {
                    current: next,
                    next: None,
                };
                let txn = put_record(&settled, Expect::At(record.revision))?;
                store.commit_under(record.epoch, txn).await?;
                tracing::info!(
                    key = settled.current.id,
                    "every server holds the new key: it is used from now on"
                );
            }
            return Ok(failures);
        }
        (KeyAction::Replace(_), Some(record)) => replace_next_key(store, &record).await?,
        // `decide` returns these actions only on the leader, and only if there is a record.
        (KeyAction::Distribute(_) | KeyAction::Replace(_), None) => {}
    }
    Ok(Failures::default())
}

/// Saves a key on this server's disk, without using it yet.
async fn save_key(store: &Store, id: u32, key: [u8; 32]) -> Result<(), KeyError> {
    let _stall_guard = caravel_supervisor::busy();
    let store = store.clone();
    let held = caravel_host::try_spawn_blocking(move || store.hold_key(id, key)).await;
    held.unwrap_or(Err(KeyError::Unknown(id)))
}

/// Replaces a next key that no member has, or whose ID some member uses for another key.
async fn replace_next_key(store: &Store, record: &LeaderRecord) -> Result<()> {
    let min_id = record.keys.next.as_ref().map_or(0, |next| next.id) + 1;
    let next = new_key(store, min_id).await?;
    tracing::warn!(
        key = next.id,
        "the new encryption key is replaced by a newer one"
    );
    let cluster_keys = ClusterKeys {
        next: Some(next),
        ..record.keys.clone()
    };
    let txn = put_record(&cluster_keys, Expect::At(record.revision))?;
    store.commit_under(record.epoch, txn).await?;
    Ok(())
}

async fn distribute(membership: &Membership, id: u32, key: [u8; 32]) -> Failures {
    let mut failures = Failures::default();
    for target in others(membership.store()) {
        match membership.transport().hold_key(&target, id, key).await {
            Ok(()) => {}
            Err(status) if status.code() == Code::FailedPrecondition => {
                failures.refused.push(target.id);
            }
            Err(status) => {
                tracing::debug!(to = target.id, %status, "the new encryption key was not distributed");
                failures.silent.push(target.id);
            }
        }
    }
    failures
}

/// Requests a key from each other member, until one has it.
async fn fetch(membership: &Membership, key_ref: &KeyRef) -> (Option<[u8; 32]>, Failures) {
    let mut failures = Failures::default();
    for target in others(membership.store()) {
        match membership.transport().keys(&target).await {
            Ok((keys, _)) => {
                let found = keys.get(&key_ref.id).copied();
                if found.is_some_and(|key| fingerprint(&key) == key_ref.fingerprint) {
                    return (found, failures);
                }
            }
            Err(_) => failures.silent.push(target.id),
        }
    }
    (None, failures)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(id: u32) -> KeyRef {
        KeyRef {
            id,
            fingerprint: format!("f{id}"),
        }
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn the_action_depends_on_the_record_and_the_local_keys() {
        let record = |current, next: Option<u32>| ClusterKeys {
            current: named(current),
            next: next.map(named),
        };
        let encryption = |key, holds: &[u32], old_state| EncryptionStatus {
            key,
            holds: holds.to_vec(),
            old_log_below: 0,
            old_state,
        };
        // The columns: a name, the stored record, this server's status (the key in use, the keys
        // that it has, whether data with an old key remains), how its own key compares with the
        // record's, whether it is the leader, and the expected action.
        let cases = [
            (
                "never rotated",
                None,
                encryption(1, &[1], false),
                LocalKey::None,
                true,
                KeyAction::Nothing,
            ),
            (
                "a follower waits for the leader",
                Some(record(1, Some(2))),
                encryption(1, &[1], false),
                LocalKey::None,
                false,
                KeyAction::Nothing,
            ),
            (
                "the leader distributes the next key",
                Some(record(1, Some(2))),
                encryption(1, &[1, 2], false),
                LocalKey::Same,
                true,
                KeyAction::Distribute(named(2)),
            ),
            (
                "the leader fetches the next key if it lacks it",
                Some(record(1, Some(2))),
                encryption(1, &[1], false),
                LocalKey::None,
                true,
                KeyAction::Fetch(named(2)),
            ),
            (
                "the leader has a different key with the next key's ID",
                Some(record(1, Some(2))),
                encryption(1, &[1, 2], false),
                LocalKey::Other,
                true,
                KeyAction::Replace(named(2)),
            ),
            (
                "a server switches to the key that has become current",
                Some(record(2, None)),
                encryption(1, &[1, 2], false),
                LocalKey::Same,
                false,
                KeyAction::Use(2),
            ),
            (
                "a server fetches a key that became current while it was down",
                Some(record(2, None)),
                encryption(1, &[1], false),
                LocalKey::None,
                false,
                KeyAction::Fetch(named(2)),
            ),
            (
                "the old key stays while data is encrypted with it",
                Some(record(2, None)),
                encryption(2, &[1, 2], true),
                LocalKey::Same,
                true,
                KeyAction::Nothing,
            ),
            (
                "the old key is retired once all data is re-encrypted",
                Some(record(2, None)),
                encryption(2, &[1, 2], false),
                LocalKey::Same,
                true,
                KeyAction::Retire(1),
            ),
            (
                "no key is retired during a rotation",
                Some(record(2, Some(3))),
                encryption(2, &[1, 2], false),
                LocalKey::None,
                false,
                KeyAction::Nothing,
            ),
            (
                "a record from an old backup does not bring back an old key",
                Some(record(1, None)),
                encryption(2, &[2], false),
                LocalKey::None,
                true,
                KeyAction::Nothing,
            ),
        ];
        for (name, record, encryption, local_key, leads, expected) in cases {
            let action = decide(record.as_ref(), &encryption, |_| local_key, leads);
            assert_eq!(action, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn a_lone_server_rotates_by_itself() {
        let store = Store::memory().await.unwrap();
        let membership = Membership::new(store.clone(), caravel_peers::GrpcTransport::new());
        assert_eq!(begin(&store).await.unwrap(), 2);
        assert!(matches!(begin(&store).await, Err(BeginError::UnderWay(2))));
        // If two rotations begin at once, the one that loses reports the other's key.
        let lost = record_next(&store, named(1), named(9), Expect::Absent).await;
        assert!(matches!(lost, Err(BeginError::UnderWay(2))));
        // Each reconcile performs one step of the rotation.
        for _ in 0..4 {
            reconcile(&membership).await.unwrap();
        }
        assert_eq!(store.encryption_status().key, 2);
        let (cluster_keys, _) = cluster_keys(&store.snapshot()).unwrap().unwrap();
        assert_eq!((cluster_keys.current.id, cluster_keys.next), (2, None));
        assert_eq!(begin(&store).await.unwrap(), 3);
    }

    /// A backup is made during a rotation, and restored after it. The cluster then keeps the key
    /// that the server was using, and the next rotation gets a new ID.
    #[tokio::test]
    async fn a_restore_forgets_a_rotation_and_keeps_the_keys() {
        let dir = tempfile::tempdir().unwrap();
        let config = crate::ServerConfig {
            data_dir: dir.path().join("data"),
            etc_dir: dir.path().join("etc"),
            ..crate::ServerConfig::default()
        };
        let (db, keys) = (config.data_dir.join("db"), config.etc_dir.join("keys"));
        let open = || Store::open(caravel_store::StoreConfig::single(&db, &keys));
        let alone =
            |store: &Store| Membership::new(store.clone(), caravel_peers::GrpcTransport::new());
        let finish_rotation = async |store: &Store, key: u32| {
            let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
            while store.encryption_status().holds != [key] {
                assert!(
                    tokio::time::Instant::now() < deadline,
                    "{:?}",
                    store.encryption_status()
                );
                reconcile(&alone(store)).await.unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let object = || Encoded::new(r#"{"metadata":{"name":"a"}}"#).unwrap();
        let at = Key::from("/registry/core/secrets/a/a");
        let store = open().await.unwrap();
        store
            .commit(Txn::create(at.clone(), object()))
            .await
            .unwrap();
        assert_eq!(begin(&store).await.unwrap(), 2);
        let (_, pieces) = store.backup(7, None).await.unwrap();
        let file = dir.path().join("one.snapshot");
        std::fs::write(&file, pieces.flatten().collect::<Vec<u8>>()).unwrap();
        // The rotation completes, and the key that encrypted the backup is retired.
        finish_rotation(&store, 2).await;
        store.shutdown().await;
        let options = crate::backups::Restore {
            file: &file,
            keys: None,
            replace: true,
        };
        crate::backups::restore(&config, options, &mut |_, _| ()).unwrap();
        let store = open().await.unwrap();
        assert!(store.snapshot().entry(&at).is_some());
        assert!(cluster_keys(&store.snapshot()).unwrap().is_none());
        assert_eq!(store.encryption_status().key, 2);
        assert_eq!(begin(&store).await.unwrap(), 3);
        finish_rotation(&store, 3).await;
        store.shutdown().await;
    }
}
