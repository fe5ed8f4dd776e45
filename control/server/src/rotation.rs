//! Replacing the key that everything durable is encrypted with, by all servers together.
//!
//! What is agreed on is a record in the state: the key in use and, during a rotation, the next one, by number and
//! fingerprint; never a key itself. Whoever leads hands the next key to every member over the peers' port, and only when
//! all of them hold it on their disks does it become the one in use. Each server then follows by itself: it uses the
//! key, encrypts again what the old one encrypted, and puts the old one aside. Each step can be repeated; a leader that dies
//! leaves the rotation to the next one.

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

/// No kind lies here, so that no API request ever reads it.
const PREFIX: &str = "/registry/caravel/sealing/";
const KEY: &str = "/registry/caravel/sealing/keys";
/// How often it is looked whether there is anything to do.
const LOOK: Duration = Duration::from_secs(1);

/// Where it lies: what a restored cluster must not take over.
pub(crate) fn range() -> KeyRange {
    KeyRange::prefix(PREFIX)
}

/// A key, told apart from others of its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Named {
    pub id: u32,
    pub fingerprint: String,
}

/// The cluster's current and next encryption key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterKeys {
    pub current: Named,
    pub next: Option<Named>,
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

/// What is agreed on as this snapshot has it.
pub(crate) fn agreed(snapshot: &Snapshot) -> Result<Option<(ClusterKeys, Revision)>> {
    let Some(entry) = snapshot.entry(&Key::from(KEY)) else {
        return Ok(None);
    };
    let agreed = serde_json::from_slice(&entry.json)
        .context("the record of the cluster's encryption keys cannot be read")?;
    Ok(Some((agreed, entry.revision)))
}

fn write(agreed: &ClusterKeys, expect: Expect) -> Result<Txn> {
    let mut record = serde_json::to_value(agreed)?;
    if let Value::Object(members) = &mut record {
        members.insert("metadata".to_owned(), json!({ "name": "keys" }));
    }
    Ok(Txn::new().with(Change::Put {
        key: Key::from(KEY),
        expect,
        object: Encoded::new(record.to_string())?,
    }))
}

/// Begins a rotation: makes a key, holds it here, and has the servers agree that it is the next one.
pub(crate) async fn begin(store: &Store) -> Result<u32, BeginError> {
    let failed = |error: anyhow::Error| BeginError::Failed(error);
    let snapshot = store
        .fresh_snapshot()
        .await
        .map_err(|error| failed(error.into()))?;
    let known = agreed(&snapshot).map_err(failed)?;
    let (current, expect, least) = match known {
        Some((
            ClusterKeys {
                next: Some(next), ..
            },
            _,
        )) => return Err(BeginError::UnderWay(next.id)),
        Some((agreed, revision)) => {
            let least = agreed.current.id + 1;
            (agreed.current, Expect::At(revision), least)
        }
        None => {
            let (keys, current) = store.keys();
            let key = keys
                .get(&current)
                .context("this server lacks the current key");
            let fingerprint = fingerprint(key.map_err(failed)?);
            let named = Named {
                id: current,
                fingerprint,
            };
            (named, Expect::Absent, current + 1)
        }
    };
    let next = new_key(store, least).await.map_err(failed)?;
    let id = next.id;
    let agreed = ClusterKeys {
        current,
        next: Some(next),
    };
    let txn = write(&agreed, expect).map_err(failed)?;
    match store.commit(txn).await {
        Ok(_) => Ok(id),
        // Its key stays here unused, and is put aside with the one in use.
        Err(CommitError::Conflict(..)) => Err(BeginError::UnderWay(id)),
        Err(error) => Err(failed(error.into())),
    }
}

/// Makes a key that this server holds, numbered `least` or higher.
async fn new_key(store: &Store, least: u32) -> Result<Named> {
    let store = store.clone();
    let made = caravel_host::try_spawn_blocking(move || -> Result<Named> {
        let (id, key) = (store.unused_key()?.max(least), random());
        store.hold_key(id, key)?;
        Ok(Named {
            id,
            fingerprint: fingerprint(&key),
        })
    });
    made.await.context("generate a key")?
}

/// What a server does next about its keys.
#[derive(Debug, PartialEq, Eq)]
enum KeyAction {
    Nothing,
    /// Seal with this one, which is held.
    Use(u32),
    /// Get one from another server.
    Fetch(Named),
    /// Hand the next key, which is held, to every member.
    HandRound(Named),
    /// The number of the next key is taken by another one here.
    Replace(Named),
    /// Put one aside.
    Retire(u32),
}

/// Whether this server's key of some number matches the cluster's.
#[derive(Debug, PartialEq, Eq)]
enum LocalKey {
    Same,
    Other,
    None,
}

fn decide(
    agreed: Option<&ClusterKeys>,
    encryption: &EncryptionStatus,
    mine: impl Fn(&Named) -> LocalKey,
    leads: bool,
) -> KeyAction {
    if let Some(agreed) = agreed {
        // Never back to a lower number: that would be a cluster restored to before this server's key.
        if agreed.current.id > encryption.key {
            return match mine(&agreed.current) {
                LocalKey::Same => KeyAction::Use(agreed.current.id),
                LocalKey::None | LocalKey::Other => KeyAction::Fetch(agreed.current.clone()),
            };
        }
        if let Some(next) = &agreed.next {
            return match mine(next) {
                _ if !leads => KeyAction::Nothing,
                LocalKey::Same => KeyAction::HandRound(next.clone()),
                LocalKey::None => KeyAction::Fetch(next.clone()),
                LocalKey::Other => KeyAction::Replace(next.clone()),
            };
        }
    }
    let old = encryption.holds.iter().find(|id| **id < encryption.key);
    match old {
        Some(old) if !encryption.is_reencrypting() => KeyAction::Retire(*old),
        _ => KeyAction::Nothing,
    }
}

/// What became of asking every other member for, or to hold, a key.
#[derive(Debug, Default, PartialEq, Eq)]
struct Round {
    /// Did not answer.
    silent: Vec<u64>,
    /// Said no, and will again.
    refused: Vec<u64>,
}

/// Follows what is agreed on, for ever.
pub(crate) async fn follow(membership: Membership) {
    let mut waits = Vec::new();
    loop {
        match turn(&membership).await {
            Ok(round) => {
                if round.silent != waits && !round.silent.is_empty() {
                    tracing::warn!(servers = ?round.silent, "the new encryption key waits for unreachable servers");
                }
                waits = round.silent;
            }
            Err(error) => tracing::warn!("rotating the encryption key: {}", describe(&error)),
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn turn(membership: &Membership) -> Result<Round> {
    let store = membership.store();
    let snapshot = store.snapshot();
    let known = agreed(&snapshot)?;
    let agreed = known.as_ref().map(|(agreed, _)| agreed);
    let epoch = *store.leadership().borrow();
    let (held, _) = store.keys();
    let mine = |named: &Named| match held.get(&named.id) {
        Some(key) if fingerprint(key) == named.fingerprint => LocalKey::Same,
        Some(_) => LocalKey::Other,
        None => LocalKey::None,
    };
    let step = decide(agreed, &store.encryption_status(), mine, epoch.is_some());
    let mut round = Round::default();
    match (step, known, epoch) {
        (KeyAction::Nothing, ..) => {}
        (KeyAction::Use(id), ..) => {
            let _round = caravel_supervisor::busy();
            store.use_key(id).await?;
        }
        (KeyAction::Retire(id), ..) => {
            let _round = caravel_supervisor::busy();
            let store = store.clone();
            caravel_host::try_spawn_blocking(move || store.retire_key(id)).await??;
            tracing::info!(key = id, "no record needs this key any more: it is retired");
        }
        (KeyAction::Fetch(named), known, epoch) => {
            let (found, asked) = fetch(membership, &named).await;
            if let Some(key) = found {
                hold(store, named.id, key).await?;
            } else if asked.silent.is_empty()
                && let (Some((agreed, revision)), Some(epoch)) = (&known, epoch)
                && agreed.next.as_ref() == Some(&named)
            {
                // Whoever made it is gone for ever, and with it the key.
                replace(store, agreed, *revision, epoch).await?;
            }
            round = asked;
        }
        (KeyAction::HandRound(next), Some((agreed, revision)), Some(epoch)) => {
            let key = held
                .get(&next.id)
                .copied()
                .context("store the new encryption key")?;
            round = hand_round(membership, next.id, key).await;
            if !round.refused.is_empty() {
                replace(store, &agreed, revision, epoch).await?;
            } else if round.silent.is_empty() {
                let settled = ClusterKeys {
                    current: next,
                    next: None,
                };
                let txn = write(&settled, Expect::At(revision))?;
                store.commit_under(epoch, txn).await?;
                tracing::info!(
                    key = settled.current.id,
                    "every server holds the new key: it is used from now on"
                );
            }
        }
        (KeyAction::Replace(_), Some((agreed, revision)), Some(epoch)) => {
            replace(store, &agreed, revision, epoch).await?;
        }
        // Deposed in between.
        (KeyAction::HandRound(_) | KeyAction::Replace(_), ..) => {}
    }
    Ok(round)
}

async fn hold(store: &Store, id: u32, key: [u8; 32]) -> Result<(), KeyError> {
    let _round = caravel_supervisor::busy();
    let store = store.clone();
    let held = caravel_host::try_spawn_blocking(move || store.hold_key(id, key)).await;
    held.unwrap_or(Err(KeyError::Unknown(id)))
}

/// Another key takes the place of a next one that cannot be had, or whose number is taken somewhere.
async fn replace(
    store: &Store,
    agreed: &ClusterKeys,
    revision: Revision,
    epoch: Epoch,
) -> Result<()> {
    let least = agreed.next.as_ref().map_or(0, |next| next.id) + 1;
    let next = new_key(store, least).await?;
    tracing::warn!(
        key = next.id,
        "the new encryption key is replaced by a newer one"
    );
    let agreed = ClusterKeys {
        next: Some(next),
        ..agreed.clone()
    };
    let txn = write(&agreed, Expect::At(revision))?;
    store.commit_under(epoch, txn).await?;
    Ok(())
}

async fn hand_round(membership: &Membership, id: u32, key: [u8; 32]) -> Round {
    let mut round = Round::default();
    for target in others(membership.store()) {
        match membership.transport().hold_key(&target, id, key).await {
            Ok(()) => {}
            Err(status) if status.code() == Code::FailedPrecondition => {
                round.refused.push(target.id);
            }
            Err(status) => {
                tracing::debug!(to = target.id, %status, "the new encryption key was not distributed");
                round.silent.push(target.id);
            }
        }
    }
    round
}

/// Looks for a key on every other member.
async fn fetch(membership: &Membership, named: &Named) -> (Option<[u8; 32]>, Round) {
    let mut round = Round::default();
    for target in others(membership.store()) {
        match membership.transport().keys(&target).await {
            Ok((keys, _)) => {
                let found = keys.get(&named.id).copied();
                if found.is_some_and(|key| fingerprint(&key) == named.fingerprint) {
                    return (found, round);
                }
            }
            Err(_) => round.silent.push(target.id),
        }
    }
    (None, round)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(id: u32) -> Named {
        Named {
            id,
            fingerprint: format!("f{id}"),
        }
    }

    #[test]
    fn each_server_follows_and_the_leader_leads() {
        let agreed = |current, next: Option<u32>| ClusterKeys {
            current: named(current),
            next: next.map(named),
        };
        let encryption = |key, holds: &[u32], old_state| EncryptionStatus {
            key,
            holds: holds.to_vec(),
            old_log_below: 0,
            old_state,
        };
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
                Some(agreed(1, Some(2))),
                encryption(1, &[1], false),
                LocalKey::None,
                false,
                KeyAction::Nothing,
            ),
            (
                "the leader hands round what it holds",
                Some(agreed(1, Some(2))),
                encryption(1, &[1, 2], false),
                LocalKey::Same,
                true,
                KeyAction::HandRound(named(2)),
            ),
            (
                "and looks for what it does not",
                Some(agreed(1, Some(2))),
                encryption(1, &[1], false),
                LocalKey::None,
                true,
                KeyAction::Fetch(named(2)),
            ),
            (
                "a number that is taken",
                Some(agreed(1, Some(2))),
                encryption(1, &[1, 2], false),
                LocalKey::Other,
                true,
                KeyAction::Replace(named(2)),
            ),
            (
                "agreed: used",
                Some(agreed(2, None)),
                encryption(1, &[1, 2], false),
                LocalKey::Same,
                false,
                KeyAction::Use(2),
            ),
            (
                "agreed while this server was away",
                Some(agreed(2, None)),
                encryption(1, &[1], false),
                LocalKey::None,
                false,
                KeyAction::Fetch(named(2)),
            ),
            (
                "old records are left",
                Some(agreed(2, None)),
                encryption(2, &[1, 2], true),
                LocalKey::Same,
                true,
                KeyAction::Nothing,
            ),
            (
                "none are",
                Some(agreed(2, None)),
                encryption(2, &[1, 2], false),
                LocalKey::Same,
                true,
                KeyAction::Retire(1),
            ),
            (
                "not while the next rotation is under way",
                Some(agreed(2, Some(3))),
                encryption(2, &[1, 2], false),
                LocalKey::None,
                false,
                KeyAction::Nothing,
            ),
            (
                "an old record never leads back to an old key",
                Some(agreed(1, None)),
                encryption(2, &[2], false),
                LocalKey::None,
                true,
                KeyAction::Nothing,
            ),
        ];
        for (name, agreed, encryption, mine, leads, expected) in cases {
            let seen = match mine {
                LocalKey::Same => || LocalKey::Same,
                LocalKey::Other => || LocalKey::Other,
                LocalKey::None => (|| LocalKey::None) as fn() -> LocalKey,
            };
            let step = decide(agreed.as_ref(), &encryption, |_| seen(), leads);
            assert_eq!(step, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn a_lone_server_rotates_by_itself() {
        let store = Store::memory().await.unwrap();
        let membership = Membership::new(store.clone(), caravel_peers::GrpcTransport::new());
        assert_eq!(begin(&store).await.unwrap(), 2);
        assert!(matches!(begin(&store).await, Err(BeginError::UnderWay(2))));
        for _ in 0..4 {
            turn(&membership).await.unwrap();
        }
        assert_eq!(store.encryption_status().key, 2);
        let (agreed, _) = agreed(&store.snapshot()).unwrap().unwrap();
        assert_eq!((agreed.current.id, agreed.next), (2, None));
        assert_eq!(begin(&store).await.unwrap(), 3);
    }

    /// A backup of in between: the restored cluster uses what its server used, and rotates anew under a number of its own.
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
        let settled = async |store: &Store, key: u32| {
            let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
            while store.encryption_status().holds != [key] {
                assert!(
                    tokio::time::Instant::now() < deadline,
                    "{:?}",
                    store.encryption_status()
                );
                turn(&alone(store)).await.unwrap();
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
        // It goes on, and the key that encrypted the backup is put aside.
        settled(&store, 2).await;
        store.shutdown().await;
        let asked = crate::backups::Restore {
            file: &file,
            keys: None,
            replace: true,
        };
        crate::backups::restore(&config, asked, &mut |_, _| ()).unwrap();
        let store = open().await.unwrap();
        assert!(store.snapshot().entry(&at).is_some());
        assert!(agreed(&store.snapshot()).unwrap().is_none());
        assert_eq!(store.encryption_status().key, 2);
        assert_eq!(begin(&store).await.unwrap(), 3);
        settled(&store, 3).await;
        store.shutdown().await;
    }
}
