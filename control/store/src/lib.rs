//! The replicated store, in place of etcd: each server's copy of the cluster's state, replicated by
//! Raft and persisted in sled.
//!
//! [`Store`] is the whole interface. Data is encrypted at rest and flushed before a write is
//! acknowledged. Corrupt data is refused at open. The store knows nothing of a kind's semantics;
//! `docs/adr` explains its design.
//!
//! Terms that are used throughout this crate:
//!
//! - A *replica* is one server's store.
//! - The *state* is all objects at one *revision*, which clients see as the `resourceVersion`.
//! - An [`Entry`] is one stored object. A *log entry* is Raft's, and carries a batch of
//!   transactions.
//! - An [`Epoch`] is one leader's term. A write can be *fenced* by it, and is then refused once
//!   another leader's term has begun.
//! - A [`Level`] is a version of the replicated formats that every member supports.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod background;
pub mod backup;
mod catalog;
mod config;
mod disk;
mod entry;
mod event;
mod generation;
pub mod keys;
pub mod latency;
mod query;
mod raft;
mod replication;
mod sabotage;
#[cfg(any(test, feature = "test-hooks"))]
pub mod simulation;
mod snapshot;
mod state;
mod store;
mod stubs;
mod txn;
pub mod usage;
mod watch;
pub mod wire;

pub use config::{BackendKind, Limits, Reclaim, StoreConfig, Timing, WriteBehind};
pub use disk::disk_space::DiskUsage;
pub use disk::encryption::EncryptionStatus;
pub use disk::open::{OpenError, is_begun, is_open};
pub use disk::record::{Identity, RecordError};
pub use disk::repair::{Lost, Received};
pub use entry::cache::{CacheUsage, Decoded, Serialization, cache_usage};
pub use entry::decoded_size::decoded_size;
pub use entry::{Entry, Undecodable};
pub use event::{Event, EventKind, frame};
pub use keys::KeyError;
pub use query::field::{Field, digest};
pub use query::index::{Index, label_term, label_terms, required_terms};
pub use query::view::View;
pub use query::visits::visits;
pub use raft::transport::{AppendResponse, Appended, ForwardError, NoPeers, Target, Transport};
pub use raft::{Batch, Command, LogId, Outcomes, Proposal, Refusal, TypeConfig, Vote};
pub use replication::level::{Level, LevelError, Raise, RaiseError};
pub use replication::members::{MemberError, Members, Replica};
pub use replication::peer::Peer;
pub use replication::splice::Splice;
pub use replication::transfer::{Assembly, TransferError};
#[cfg(any(test, feature = "test-hooks"))]
pub use simulation::links::Links;
pub use snapshot::Snapshot;
pub use state::{Image, State};
pub use store::{BackupRefused, NoQuorum, Status, Store, TooNew};
pub use txn::{
    Change, CommitError, Committed, Conflict, Epoch, Excess, Expect, MAX_CHANGES, MAX_KEY,
    MAX_OBJECT, MAX_TRANSACTION, Txn,
};
pub use watch::{Gone, RingLimits, Watch, WatchError, WatchFilter, WatchItem};
