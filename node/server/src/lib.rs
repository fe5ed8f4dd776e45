//! The node's HTTPS server (the kubelet API, port 10250): logs, exec, attach, port-forward, statistics and health.
//!
//! Clients authenticate with a certificate of the cluster's CA or a token, and the API server
//! authorizes them. The server itself changes nothing on the node except volumes and, in an
//! upgrade, the installed binary. Paths, parameters and messages follow `pkg/kubelet/server`.

mod auth;
mod connection;
mod endpoints;
mod message;
mod query;
mod routes;
mod scraping;
mod server;
mod state;
pub mod stats;
mod streams;

pub use auth::identity::Caller;
pub use connection::tls::Certificates;
pub use endpoints::health::SYNC_LOOP;
pub use endpoints::introspection::Introspection;
pub use message::{Body, text};
pub use server::{Server, Settings, Sources};
pub use state::NodePaths;
pub use streams::{commands, forwarding};
