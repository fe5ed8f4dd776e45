//! Brings Services, EndpointSlices and Nodes from the agent to DNS and the Ingress proxy (ADR 87), and tells which Services have changed.
//!
//! The agent runs a [`Relay`] for each process. The process reads a [`Source`] into a [`ServiceIndex`].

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
