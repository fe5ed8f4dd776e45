//! The roster: a record of every server that has ever belonged to the cluster, stored in the
//! datastore.
//!
//! openraft does not stop a server with a wiped disk from voting. So the roster binds each server
//! ID to one *incarnation*, the random ID of a data directory. An ID is assigned only once, and a
//! removed server keeps its record. For example, the functions `invite`, `write` and `remove`
//! change the record of server 4 like this:
//!
//! ```text
//! invite:  id 4, incarnation 0
//! write:   id 4, incarnation 77            calls from any other disk are refused
//! remove:  id 4, incarnation 77, removed   all calls are refused
//! ```
//!
//! The roster's key prefix belongs to no API resource, so no API request can read it.

use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::{Change, CommitError, Expect, Level, NoQuorum, Snapshot, Store, Txn};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const PREFIX: &str = "/registry/caravel/servers/";
/// How often a write is attempted while it conflicts with the writes of other joining servers.
const ATTEMPTS: usize = 16;
/// The incarnation of a server that was invited, but has not written its record yet.
const NO_INCARNATION: u64 = 0;

/// One server's record in the roster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    pub id: u64,
    pub name: String,
    /// The `IP:PORT` of its peer port.
    pub peer_address: String,
    /// The URL of its API server: `https://IP:PORT`.
    pub api_url: String,
    /// The random ID of its data directory, or 0 until it has one.
    pub incarnation: u64,
    pub removed: bool,
    /// The highest *level*, or version of the Raft log's entry formats, that the server supported
    /// at its last start. It is 0 for a release that does not report one.
    #[serde(default)]
    pub supports: u32,
}

impl Member {
    /// The highest level that the server supports. A recorded 0 means the first level.
    #[must_use]
    pub fn supports(&self) -> Level {
        Level::from_reported(self.supports)
    }
}

/// Why the roster was not read or changed.
#[derive(Debug, thiserror::Error)]
pub enum RosterError {
    #[error("the member record of server {0} cannot be read")]
    Unreadable(u64),
    #[error("server {0} was removed from the cluster. Join again as a new server, with a token")]
    Removed(u64),
    #[error(
        "server {0} is registered with a different disk. A server whose disk was lost must join again as a new one, with a token"
    )]
    OtherDisk(u64),
    #[error("there is no server {0} in the member list")]
    Unknown(u64),
    #[error("too many servers are joining at once; try again")]
    Busy,
    #[error(transparent)]
    NoQuorum(#[from] NoQuorum),
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error("the record cannot be written: {0}")]
    Encode(String),
}

/// The roster's key range, which a restore must leave out.
#[must_use]
pub fn range() -> KeyRange {
    KeyRange::prefix(PREFIX)
}

fn key(id: u64) -> Key {
    Key::from(format!("{PREFIX}{id:020}"))
}

/// Returns every server on the roster by ID, including removed ones.
///
/// # Errors
/// A record cannot be decoded.
pub fn all(snapshot: &Snapshot) -> Result<Vec<Member>, RosterError> {
    let members = snapshot.list(&KeyRange::prefix(PREFIX)).map(|entry| {
        let id = entry.key.as_str().rsplit('/').next().unwrap_or_default();
        serde_json::from_slice(&entry.json)
            .map_err(|_| RosterError::Unreadable(id.parse().unwrap_or(0)))
    });
    members.collect()
}

/// Returns the servers that have joined and were not removed.
///
/// # Errors
/// A record cannot be decoded.
pub fn living(snapshot: &Snapshot) -> Result<Vec<Member>, RosterError> {
    let mut members = all(snapshot)?;
    members.retain(|member| !member.removed && member.incarnation != NO_INCARNATION);
    Ok(members)
}

/// Returns the record of server `id`.
///
/// # Errors
/// The record cannot be decoded.
pub fn find(snapshot: &Snapshot, id: u64) -> Result<Option<Member>, RosterError> {
    match snapshot.entry(&key(id)) {
        None => Ok(None),
        Some(entry) => serde_json::from_slice(&entry.json)
            .map(Some)
            .map_err(|_| RosterError::Unreadable(id)),
    }
}

/// Checks that server `id` may call its peers with this incarnation. A server without a record is
/// allowed, because a replica that has just joined has an empty roster.
///
/// # Errors
/// The server was removed, or is registered with another incarnation.
pub fn admits(snapshot: &Snapshot, id: u64, incarnation: u64) -> Result<(), RosterError> {
    match find(snapshot, id)? {
        Some(member) if member.removed => Err(RosterError::Removed(id)),
        Some(member)
            if member.incarnation != NO_INCARNATION && member.incarnation != incarnation =>
        {
            Err(RosterError::OtherDisk(id))
        }
        _ => Ok(()),
    }
}

/// Reserves a new ID for a server that is about to join under `name`.
///
/// # Errors
/// See [`RosterError`].
pub async fn invite(store: &Store, name: &str) -> Result<u64, RosterError> {
    for _ in 0..ATTEMPTS {
        let snapshot = store.fresh_snapshot().await?;
        let highest_recorded = all(&snapshot)?.last().map_or(0, |member| member.id);
        // This server's own ID is in use even if it has no record yet.
        let id = highest_recorded.max(store.identity().node) + 1;
        let member = Member {
            id,
            name: name.to_owned(),
            ..Member::default()
        };
        match store.commit(Txn::create(key(id), encoded(&member)?)).await {
            Ok(_) => return Ok(id),
            Err(CommitError::Conflict(..)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(RosterError::Busy)
}

/// Stores a server's record, with its incarnation and addresses. `member.id` must come from
/// `invite`, or be the ID of this server.
///
/// # Errors
/// See [`RosterError`].
pub async fn write(store: &Store, member: &Member) -> Result<(), RosterError> {
    for _ in 0..ATTEMPTS {
        let snapshot = store.fresh_snapshot().await?;
        if !member.removed {
            admits(&snapshot, member.id, member.incarnation)?;
        }
        let expect = match snapshot.entry(&key(member.id)) {
            None => Expect::Absent,
            Some(entry) => {
                if find(&snapshot, member.id)?.as_ref() == Some(member) {
                    return Ok(());
                }
                Expect::At(entry.revision)
            }
        };
        let txn = Txn::new().with(Change::Put {
            key: key(member.id),
            expect,
            object: encoded(member)?,
        });
        match store.commit(txn).await {
            Ok(_) => return Ok(()),
            Err(CommitError::Conflict(..)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(RosterError::Busy)
}

/// Marks a server as removed, after which every member refuses its calls.
///
/// # Errors
/// See [`RosterError`].
pub async fn remove(store: &Store, id: u64) -> Result<(), RosterError> {
    let snapshot = store.fresh_snapshot().await?;
    let mut member = find(&snapshot, id)?.ok_or(RosterError::Unknown(id))?;
    member.removed = true;
    write(store, &member).await
}

fn encoded(member: &Member) -> Result<Encoded, RosterError> {
    let failed = |error: &dyn std::fmt::Display| RosterError::Encode(error.to_string());
    let mut record = serde_json::to_value(member).map_err(|error| failed(&error))?;
    // The store expects an object to have metadata, like an API object.
    if let Value::Object(fields) = &mut record {
        fields.insert("metadata".into(), json!({ "name": member.id.to_string() }));
    }
    Encoded::new(record.to_string()).map_err(|error| failed(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_id_is_assigned_once_and_is_bound_to_one_disk() {
        let store = Store::memory().await.unwrap();
        let me = store.identity();
        let own = Member {
            id: me.node,
            name: "a".into(),
            incarnation: me.incarnation,
            ..Member::default()
        };
        write(&store, &own).await.unwrap();
        let second = invite(&store, "b").await.unwrap();
        assert_eq!(second, 2);
        // The invited server has not joined yet.
        assert_eq!(living(&store.snapshot()).unwrap().len(), 1);
        let mut member = find(&store.snapshot(), second).unwrap().unwrap();
        member.incarnation = 77;
        write(&store, &member).await.unwrap();
        assert!(admits(&store.snapshot(), second, 77).is_ok());
        assert!(matches!(
            admits(&store.snapshot(), second, 78),
            Err(RosterError::OtherDisk(2))
        ));
        remove(&store, second).await.unwrap();
        assert!(matches!(
            admits(&store.snapshot(), second, 77),
            Err(RosterError::Removed(2))
        ));
        // The removed ID is not assigned again.
        assert_eq!(invite(&store, "b").await.unwrap(), 3);
        let (unknown_id, any_incarnation) = (99, 5);
        assert!(admits(&store.snapshot(), unknown_id, any_incarnation).is_ok());
    }
}
