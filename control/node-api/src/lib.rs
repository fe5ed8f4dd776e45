//! The endpoints that Caravel adds to the Kubernetes API for its nodes. Three are *feeds*, streams
//! that keep a node up to date: one with Services, EndpointSlices and Nodes, one with
//! NetworkPolicies, and one with the certificates of Ingresses. The fourth searches the nodes'
//! logs.
//!
//! They are [extra routes](caravel_apiserver::extra) of the API server, which authenticates, authorizes and limits their requests.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod certificate_feed;
mod log_search;
mod node_feed;
mod policy_feed;

pub use certificate_feed::{CertificateFeed, proxy_secrets};
pub use log_search::LogSearch;
pub use node_feed::NodeFeed;
pub use policy_feed::PolicyFeed;
