//! The Kubernetes API server: each verb is written once, for all resources.
//!
//! A request passes through [`filters::stack`] (the handler chain), then [`endpoints::router`],
//! then its verb's handler. The store holds the only shared state: the API server keeps nothing of
//! its own that a restart would lose.
//!
//! # Layers
//!
//! A module imports only from the layers below its own. Each layer takes a struct of its own
//! dependencies, and only the `server` modules refer to [`ApiServer`]. `tests/tidy` checks this
//! list, which starts with the top layer.
//!
//! - `server::offline`: an API server without a cluster, for `caravel upgrade check`.
//! - `server::assembly`: builds each layer's inputs.
//! - `server`, `server::config`: `ApiServer` with its entry points, and its configuration.
//! - `transport::listener`, `transport::grpc`, `transport::internal`, `transport::housekeeping`:
//!   the accept loop, gRPC calls, the client for callers in this process, and periodic cleanup.
//! - `filters`: authentication, audit, authorization and limits, in the order of `filters::stack`.
//! - `endpoints`: the router and the handlers.
//! - `forwarding::aggregation`, `forwarding::proxy`: requests that another server, a node or a pod
//!   serves.
//! - `write`: the stages of every write.
//! - `admission`: the built-in plugins, webhooks and policies.
//! - `authentication`, `conversion`, `quota::datastore_quota`, `quota::resource_quota`: OIDC and
//!   revocation, CRD conversion, and the accounting of quotas.
//! - `authorization`, `metrics`, `outbound`, `replacement`: access decisions, request metrics,
//!   outgoing requests, and the changes that admission makes to a second object, such as a quota.
//! - `encoding`: the formats of requests and responses.
//! - `request`: a parsed request.
//! - `connection`: bodies, peers, and the limits on connections and memory.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod admission;
mod authentication;
mod authorization;
mod connection;
mod conversion;
mod encoding;
mod endpoints;
mod filters;
mod forwarding;
mod metrics;
mod outbound;
mod quota;
mod replacement;
mod request;
mod server;
mod transport;
mod write;

pub use admission::network::allocate::allocations;
pub use admission::settings::AdmissionSettings;
pub use authentication::jwks::{KeySet, KeySetError};
pub use authentication::jwt::{InvalidToken, Token as IdToken};
pub use authentication::revocation;
pub use authentication::settings::{AuthenticationError, AuthenticationSettings};
pub use connection::body::{Body, BoxError, empty as empty_body, full as full_body};
pub use connection::peer::Peer;
pub use endpoints::extra;
pub use endpoints::ui;
pub use endpoints::verbs::protobuf_to_json;
pub use filters::audit::AuditLog;
pub use filters::audit::policy::{AuditPolicy, AuditPolicyError};
pub use forwarding::aggregation::computed::{
    ApiResource, ComputedApi, ComputedRequest, ComputedResponse, Item,
};
pub use forwarding::aggregation::leader::{Leader, LeaderLocation};
pub use outbound::kubelet::{KubeletError, target};
pub use outbound::nodes::{DIAL_ERROR, is_stock_kubelet};
pub use quota::datastore_quota;
pub use server::ApiServer;
pub use server::config::{Config, ConfigError};
pub use server::offline::OfflineServer;
pub use transport::internal::Internal;
pub use write::input::Input;
pub use write::{DeleteOptions, Propagation, Written};
