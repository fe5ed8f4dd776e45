//! Transactions: changes that are committed atomically, each with an expectation about its key's revision.
//!
//! A `Txn` names every key that its author's decision depended on. A key that the author read but
//! did not change gets a `Check`. This follows etcd's compare-then-put, but each changed object
//! gets a revision of its own. The module knows nothing of replication.

use caravel_api::{Encoded, Key, Revision};
use serde::{Deserialize, Serialize};

use crate::objects::entry::cache::Decoded;
use crate::replication::splice::Splice;

pub(crate) mod hints;
mod limits;

use hints::{Hints, SharedHints};
pub use limits::{Excess, MAX_CHANGES, MAX_KEY, MAX_OBJECT, MAX_TRANSACTION};

/// Changes that are committed atomically: all of them, or none.
#[derive(Clone, Debug, Default)]
pub struct Txn {
    pub changes: Vec<Change>,
    /// Data that the transaction's author already has, such as decoded objects. The local replica
    /// then need not parse the JSON again.
    pub(crate) hints: SharedHints,
}

/// One step of a transaction.
#[derive(Clone, Debug)]
pub enum Change {
    Put {
        key: Key,
        expect: Expect,
        object: Encoded,
    },
    Delete {
        key: Key,
        expect: Expect,
    },
    /// Changes nothing, but fails the transaction unless the key meets the expectation.
    Check {
        key: Key,
        expect: Expect,
    },
    /// A `Put` over revision `at`, encoded as a delta. The store itself converts updates to
    /// splices once all cluster members support them (feature level 2).
    Splice {
        key: Key,
        at: Revision,
        splice: Splice,
    },
}

/// The condition that a key must meet for the transaction to commit. It is checked against the
/// state before the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    Absent,
    At(Revision),
    Any,
}

impl Txn {
    pub fn new() -> Self {
        Txn::default()
    }

    /// Creates `object`, if the key is absent.
    pub fn create(key: Key, object: Encoded) -> Self {
        Txn::new().with(Change::Put {
            key,
            expect: Expect::Absent,
            object,
        })
    }

    /// Replaces the object, if it is still at `revision`.
    pub fn update(key: Key, revision: Revision, object: Encoded) -> Self {
        Txn::new().with(Change::Put {
            key,
            expect: Expect::At(revision),
            object,
        })
    }

    /// Deletes the object, if it is still at `revision`.
    pub fn delete(key: Key, revision: Revision) -> Self {
        Txn::new().with(Change::Delete {
            key,
            expect: Expect::At(revision),
        })
    }

    #[must_use]
    pub fn with(mut self, change: Change) -> Self {
        self.changes.push(change);
        self
    }

    #[must_use]
    pub fn with_all(mut self, changes: impl IntoIterator<Item = Change>) -> Self {
        self.changes.extend(changes);
        self
    }

    /// Supplies the typed form of the first change's object. If this replica is the leader, the
    /// object is cached before any watcher sees the change, and need not be decoded. `make` runs
    /// while Raft applies the entry, so it should only set the resource version.
    #[must_use]
    pub fn with_decoded(mut self, make: impl FnOnce(Revision) -> Decoded + Send + 'static) -> Self {
        let change_index = 0;
        self.hints = SharedHints::new(Hints {
            decoded: vec![(change_index, Box::new(make))],
            ..Hints::default()
        });
        self
    }

    /// Appends the changes of `next`, with their typed objects.
    #[must_use]
    pub fn followed_by(mut self, next: Txn) -> Self {
        let mut hints = self.hints.take();
        for (change_index, make) in next.hints.take().decoded {
            hints
                .decoded
                .push((self.changes.len() + change_index, make));
        }
        self.hints = SharedHints::new(hints);
        self.with_all(next.changes)
    }

    /// The approximate bytes that this transaction takes in the log.
    pub(crate) fn log_bytes(&self) -> usize {
        const OVERHEAD_PER_CHANGE: usize = 32;
        self.changes
            .iter()
            .map(|change| change.key().len() + change.payload_bytes() + OVERHEAD_PER_CHANGE)
            .sum()
    }
}

impl Change {
    pub fn key(&self) -> &Key {
        match self {
            Change::Put { key, .. }
            | Change::Delete { key, .. }
            | Change::Check { key, .. }
            | Change::Splice { key, .. } => key,
        }
    }

    pub fn expect(&self) -> Expect {
        match self {
            Change::Put { expect, .. }
            | Change::Delete { expect, .. }
            | Change::Check { expect, .. } => *expect,
            Change::Splice { at, .. } => Expect::At(*at),
        }
    }

    /// The bytes of object data in this change.
    fn payload_bytes(&self) -> usize {
        match self {
            Change::Put { object, .. } => object.json.len(),
            Change::Splice { splice, .. } => splice.middle.len(),
            Change::Delete { .. } | Change::Check { .. } => 0,
        }
    }
}

/// The result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The store's revision after the transaction.
    pub revision: Revision,
    /// One revision for each change, in order. For a write, it is the object's new revision. For a `Check`, or the
    /// deletion of an absent key, it is the revision that was found, or 0 if the key is absent.
    pub revisions: Vec<Revision>,
}

/// A transaction's expectation did not hold. `revision` is the key's actual revision, or 0 if the key is absent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key} is at revision {revision}, which is not what the transaction expected")]
pub struct Conflict {
    pub key: Key,
    pub revision: Revision,
}

/// One leader's term. A write that is *fenced* by an epoch, through `Store::commit_under`, is
/// refused once another epoch has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch {
    pub term: u64,
    pub node: u64,
}

/// Why a transaction was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// An expectation did not hold. The revision is the key's actual one, or 0 if the key is absent. Nothing was
    /// changed.
    #[error("{0} is at revision {1}, which is not what the transaction expected")]
    Conflict(Key, Revision),
    /// The write may have been committed. The API server responds with 504, and never retries it.
    #[error("the outcome of the write is unknown: it may have been committed")]
    Unknown,
    /// No leader with a quorum could be reached. Nothing was changed.
    #[error("no quorum of servers can be reached")]
    NoQuorum,
    /// Too many writes are in flight. Nothing was changed; try again later.
    #[error("too many writes are in flight")]
    Busy,
    /// The leader's disk is full, and the text says which disk. Nothing was changed.
    #[error("{0}")]
    Full(String),
    /// The transaction exceeds a limit of the store. Nothing was changed, and trying again does not help.
    #[error(transparent)]
    TooLarge(#[from] Excess),
    /// The epoch of `commit_under` is over. Nothing was changed.
    #[error("this server is no longer the leader")]
    Deposed,
}

impl From<Conflict> for CommitError {
    fn from(conflict: Conflict) -> Self {
        CommitError::Conflict(conflict.key, conflict.revision)
    }
}
