//! Delivers Services, EndpointSlices and Nodes from the agent to the DNS server and the Ingress
//! proxy (ADR 87), and tracks which Services have changed.
//!
//! The agent receives these objects from an API server as the node *feed*, and holds them in a
//! *table*: a snapshot at one revision. It runs a [`Relay`] for each of the two processes. The
//! process reads a [`Source`] into a [`ServiceIndex`].

mod cache;
mod index;
mod message;
mod relay;
mod source;
mod trim;
mod update;

pub use cache::{Cache, Change, events};
pub use caravel_feed::Kind;
pub use index::{BridgeAddresses, ServiceIndex};
pub use message::SOCKET;
pub use relay::{FeedState, Relay, RelayError};
pub use source::Source;
pub use update::{Update, events_between};
