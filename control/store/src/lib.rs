//! The revision log: every replica's copy of the cluster's state, agreed on by Raft and kept in sled.
//!
//! [`Store`] is the whole interface. Everything that is durable is encrypted, flushed before it is acknowledged, and
//! refused at open when damaged. Nothing here knows what a kind means; see `docs/adr` for why it is laid out so.

mod backend;
mod background;
pub mod backup;
mod catalog;
mod config;
mod digests;
mod disk_space;
mod durable;
mod encryption;
mod entry;
mod event;
mod field;
mod forwarded;
mod guard;
mod index;
mod io;
pub mod keys;
pub mod latency;
mod level;
mod members;
mod needs;
mod open;
mod peer;
mod propose;
mod raft;
mod record;
mod repair;
mod sabotage;
pub mod simulation;
mod snapshot;
mod splice;
mod state;
mod store;
mod transfer;
mod txn;
mod view;
mod visits;
mod watch;
pub mod wire;

pub use config::{BackendKind, Limits, StoreConfig, Timing, WriteBehind};
pub use encryption::EncryptionStatus;
pub use entry::{Entry, Undecodable};
pub use event::{Event, EventKind, frame};
pub use field::{Field, digest};
pub use index::{Index, label_term, label_terms, required_terms};
pub use keys::KeyError;
pub use level::{Level, LevelError, Raise, RaiseError};
pub use members::{MemberError, Members, Replica};
pub use open::{OpenError, cluster_of, is_begun, is_open};
pub use peer::{Links, Peer};
pub use raft::transport::{Alone, Appended, ForwardError, Target, Transport};
pub use raft::{Batch, Command, LogId, Outcomes, Proposal, Refusal, TypeConfig, Vote};
pub use record::{Identity, RecordError};
pub use repair::{Lost, Received};
pub use snapshot::Snapshot;
pub use splice::Splice;
pub use state::{Image, State};
pub use store::{BackupRefused, NoQuorum, Status, Store, TooNew};
pub use transfer::{Assembly, TransferError};
pub use txn::{
    Change, CommitError, Committed, Conflict, Epoch, Expect, MAX_CHANGES, MAX_OBJECT, Txn,
};
pub use view::View;
pub use visits::visits;
pub use watch::{Gone, RingLimits, Watch, WatchError, WatchFilter, WatchItem};
