//! Clients of a cluster: `kube` and gRPC clients from PEM or a kubeconfig, the API load balancer,
//! and the calls by which a machine joins.
//!
//! Callers do their own caching, and reconnect after a failure.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod api;
pub mod balance;
pub mod connect;
mod describe;
mod error;
pub mod fence;
pub mod grpc;
pub mod join;
mod keepalive;
pub mod kubeconfig;
mod multiplex;
mod plugin;
mod raw;
mod session;
mod spawn;

pub use api::{Api, List};
pub use connect::{Config, ConnectError, Credential, connect, connect_multiplexed};
pub use describe::describe;
pub use join::{JoinError, JoinTarget, join, join_server, renew};
pub use kubeconfig::Kubeconfig;
pub use raw::Raw;
pub use session::Session;
