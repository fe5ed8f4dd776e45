//! The replicated store, in place of etcd: each server's copy of the cluster's state, replicated by
//! Raft and persisted in sled.
//!
//! [`Store`] is the whole interface. Data is encrypted at rest and flushed before a write is
//! acknowledged. A store with corrupt data does not open. The store knows nothing of the semantics
//! of any Kubernetes kind. `docs/adr` explains its design.
//!
//! Terms that are used throughout this crate:
//!
//! - A *replica* is one server's store.
//! - The *state* is all objects at one *revision*, which clients see as the `resourceVersion`.
//! - An [`Entry`] is one stored object. A *log entry* is an entry in the Raft log, and carries a
//!   batch of transactions.
//! - An [`Epoch`] is one leader's term. A write that is *fenced* by an epoch is refused once
//!   another leader's term has begun.
//! - A [`Level`] is a version of the replicated formats that every member supports.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod backup;
mod disk;
mod objects;
mod raft;
mod replication;
mod sabotage;
#[cfg(any(test, feature = "test-hooks"))]
pub mod simulation;
mod store;
mod watch;

pub use disk::disk_space::DiskUsage;
pub use disk::encryption::EncryptionStatus;
pub use disk::keys;
pub use disk::keys::KeyError;
pub use disk::open::{OpenError, contains_datastore, is_open};
pub use disk::record::{Identity, RecordError};
pub use disk::repair::{Lost, Received};
pub use objects::entry::cache::{CacheUsage, Decoded, Serialization, cache_usage};
pub use objects::entry::decoded_size::decoded_size;
pub use objects::entry::{Entry, Undecodable};
pub use objects::query::field::{Field, digest};
pub use objects::query::index::{Index, label_term, label_terms, required_terms};
pub use objects::query::view::View;
pub use objects::query::visits::visits;
pub use objects::snapshot::Snapshot;
pub use objects::state::{Image, State};
pub use objects::txn::{
    Change, CommitError, Committed, Conflict, Epoch, Excess, Expect, MAX_CHANGES, MAX_KEY,
    MAX_OBJECT, MAX_TRANSACTION, Txn,
};
pub use objects::usage;
pub use raft::transport::{AppendResponse, Appended, ForwardError, NoPeers, Target, Transport};
pub use raft::{Batch, Command, LogId, Outcomes, Proposal, Refusal, TypeConfig, Vote};
pub use replication::level::{Level, LevelError, Raise, RaiseError};
pub use replication::members::{MemberError, Members, Replica};
pub use replication::peer::Peer;
pub use replication::splice::Splice;
pub use replication::transfer::{Assembly, TransferError};
pub use replication::wire;
#[cfg(any(test, feature = "test-hooks"))]
pub use simulation::links::Links;
pub use store::config::{BackendKind, Limits, Reclaim, StoreConfig, Timing, WriteBehind};
pub use store::latency;
pub use store::{NoQuorum, Status, Store, TooNew};
pub use watch::event::{Event, EventKind, frame};
pub use watch::{Gone, RingLimits, Watch, WatchError, WatchFilter, WatchItem};
