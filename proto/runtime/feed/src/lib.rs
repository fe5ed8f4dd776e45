//! The node feed: one stream with the Services, EndpointSlices and Nodes that a node routes by (ADR 87).
//!
//! A [`Table`] holds the objects at one revision. A [`Batch`] takes a node from one table to a
//! later one, and consists of compressed *chunks* of operations.
//!
//! On a server, [`project`] reduces the objects, and a [`Publisher`] encodes them once for all
//! nodes. On a node, a [`Follower`] reads the stream without decoding it, and [`Table::apply`]
//! decodes each batch.

mod checkpoint;
mod error;
mod follower;
mod frame;
mod kind;
mod operation;
mod projection;
mod publisher;
mod table;
#[cfg(test)]
mod tests;

pub use error::FeedError;
pub use follower::Follower;
pub use frame::{Batch, HEARTBEAT, MEDIA_TYPE, PATH, SINCE};
pub use kind::Kind;
pub use projection::project;
pub use publisher::{Cursor, OutgoingBatch, Publisher};
pub use table::{Section, Table};
