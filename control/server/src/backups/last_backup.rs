//! Records each server's last backup in the replicated state, so that every server can report it.
//!
//! A backup is recorded once a trial restore of it has succeeded, and a manual one has also been
//! downloaded. The record does not say that the file still exists.

use anyhow::Result;
use caravel_api::{Encoded, Key, KeyRange};
use caravel_rpc::cluster::v1::SavedSnapshot;
use caravel_store::backup::BackupHead;
use caravel_store::{Change, Expect, Snapshot, Store, Txn};
use serde_json::{Value, json};

/// This prefix belongs to no API resource, so no API request can read the records.
const PREFIX: &str = "/registry/caravel/snapshots/";

/// Records that this server saved a backup.
pub(crate) async fn record(store: &Store, head: &BackupHead) -> Result<()> {
    let server = store.identity().node;
    let record = json!({
        "metadata": { "name": server.to_string() },
        "server": server,
        "revision": head.revision,
        "created": head.created,
    });
    let txn = Txn::new().with(Change::Put {
        key: Key::from(format!("{PREFIX}{server:020}")),
        expect: Expect::Any,
        object: Encoded::new(record.to_string())?,
    });
    store.commit(txn).await?;
    Ok(())
}

/// The last backup of each server, ordered by server ID.
pub(crate) fn all(snapshot: &Snapshot) -> Vec<SavedSnapshot> {
    let records = snapshot.list(&KeyRange::prefix(PREFIX));
    records
        .filter_map(|entry| {
            let record: Value = serde_json::from_slice(&entry.json).ok()?;
            let number = |name: &str| record[name].as_u64();
            Some(SavedSnapshot {
                member: number("server")?,
                revision: number("revision")?,
                created: number("created")?,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_newer_backup_replaces_the_record() {
        let store = Store::memory().await.unwrap();
        assert!(all(&store.snapshot()).is_empty());
        for created in [5, 9] {
            let head = BackupHead {
                scheduled_by: None,
                cluster: String::new(),
                revision: created * 10,
                objects: 1,
                created,
            };
            record(&store, &head).await.unwrap();
        }
        let saved = all(&store.snapshot());
        assert_eq!(saved.len(), 1);
        assert_eq!((saved[0].revision, saved[0].created), (90, 9));
    }
}
