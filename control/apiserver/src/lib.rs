//! The Kubernetes API server: each verb is written once, for all resources.
//!
//! A request passes through [`filters::stack`] (the handler chain), then [`endpoints::router`],
//! then its verb's handler. The store holds the only shared state: the API server keeps nothing of
//! its own that a restart would lose.
//!
//! # Layers
//!
//! A module imports only from the layers below its own. Each layer takes a struct of its own
//! dependencies, and only the first three refer to [`ApiServer`]. `tests/tidy` checks this list.
//!
//! - `offline`: an API server without a cluster, for `caravel upgrade check`.
//! - `assembly`: builds each layer's inputs.
//! - `server`, `config`: `ApiServer` with its entry points, and its configuration.
//! - `listener`, `grpc`, `internal`, `housekeeping`: the accept loop, gRPC calls, the client for
//!   callers in this process, and periodic cleanup.
//! - `filters`: authentication, audit, authorization and limits, in the order of `filters::stack`.
//! - `endpoints`: the router and the handlers.
//! - `aggregation`, `proxy`: requests that another server, a node or a pod serves.
//! - `write`: the stages of every write.
//! - `admission`: the built-in plugins, webhooks and policies.
//! - `authentication`, `conversion`, `datastore_quota`, `resource_quota`: OIDC and revocation, CRD
//!   conversion, and the accounting of quotas.
//! - `authorization`, `metrics`, `outbound`, `replacement`: access decisions, request metrics,
//!   outgoing requests, and changes to other objects in a transaction.
//! - `encoding`: the formats of requests and responses.
//! - `request`: a parsed request.
//! - `connection`: bodies, peers, and the limits on connections and memory.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod admission;
mod aggregation;
mod assembly;
mod authentication;
mod authorization;
mod config;
mod connection;
mod conversion;
pub mod datastore_quota;
mod encoding;
mod endpoints;
mod filters;
mod grpc;
mod housekeeping;
mod internal;
mod listener;
mod metrics;
mod offline;
mod outbound;
mod proxy;
mod replacement;
mod request;
mod resource_quota;
mod server;
mod write;

pub use admission::allocate::allocations;
pub use admission::settings::AdmissionSettings;
pub use aggregation::computed::{
    ApiResource, ComputedApi, ComputedRequest, ComputedResponse, Item,
};
pub use aggregation::leader::{Leader, LeaderLocation};
pub use authentication::jwks::{KeySet, KeySetError};
pub use authentication::jwt::{InvalidToken, Token as IdToken};
pub use authentication::revocation;
pub use authentication::settings::{AuthenticationError, AuthenticationSettings};
pub use config::{Config, ConfigError};
pub use connection::body::{Body, BoxError, empty as empty_body, full as full_body};
pub use connection::peer::Peer;
pub use endpoints::extra;
pub use endpoints::ui;
pub use endpoints::verbs::protobuf_to_json;
pub use filters::audit::AuditLog;
pub use filters::audit::policy::{AuditPolicy, AuditPolicyError};
pub use internal::Internal;
pub use offline::OfflineServer;
pub use outbound::kubelet::{KubeletError, target};
pub use outbound::nodes::{DIAL_ERROR, is_stock_kubelet};
pub use server::ApiServer;
pub use write::input::Input;
pub use write::{DeleteOptions, Propagation, Written};
