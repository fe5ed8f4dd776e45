//! Stores the salted hashes of the cluster's *chosen secrets*: the passwords for joining that the
//! administrator picked instead of generated tokens (ADR 100).

use anyhow::Result;
use caravel_api::{Encoded, Key, KeyRange, generate};
use caravel_auth::join::StoredToken;
use caravel_store::{CommitError, NoQuorum, Snapshot, Store, Txn};
use serde::Deserialize;
use serde_json::json;

/// This prefix belongs to no API resource, so nobody can read a hash through the API and then guess
/// the secret offline.
pub(crate) const PREFIX: &str = "/registry/caravel/join-secrets/";

#[derive(Deserialize)]
struct Record {
    secret: StoredToken,
}

pub(super) fn all(snapshot: &Snapshot) -> Vec<(Key, StoredToken)> {
    let entries = snapshot.list(&KeyRange::prefix(PREFIX));
    entries
        .filter_map(|entry| {
            let record: Record = serde_json::from_slice(&entry.json).ok()?;
            Some((entry.key.clone(), record.secret))
        })
        .collect()
}

/// Stores a secret. Fails with [`NoQuorum`] if a retry may succeed. A retry may store a second
/// record of the same secret, which is harmless.
pub(super) async fn add(store: &Store, secret: &StoredToken) -> Result<()> {
    let name = generate::uuid();
    let key = Key::from(format!("{PREFIX}{name}"));
    let record = json!({"metadata": {"name": name}, "secret": secret});
    let txn = Txn::create(key, Encoded::new(record.to_string())?);
    match store.commit(txn).await {
        Ok(_) => Ok(()),
        Err(CommitError::NoQuorum | CommitError::Unknown | CommitError::Busy) => {
            Err(NoQuorum.into())
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::join::{CHOSEN_ID, Scope};

    #[test]
    fn a_stored_join_secret_is_read() {
        let stored = include_str!("../../../../../tests/upgrade/formats/join-secret.json");
        let key = Key::from(format!("{PREFIX}0f0e0d0c-1111-4222-8333-444444444444"));
        let snapshot = Snapshot::detached([(key, Encoded::new(stored.trim().to_owned()).unwrap())]);
        let (_, secret) = all(&snapshot).pop().unwrap();
        assert_eq!((secret.id.as_str(), secret.scope), (CHOSEN_ID, Scope::Node));
        // The stored password is "for nodes". The second argument is the current time.
        assert!(secret.admits("for nodes", 0));
    }
}
