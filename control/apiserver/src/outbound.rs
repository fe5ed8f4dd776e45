//! HTTPS requests from the API server to nodes, webhooks, aggregated API servers and OIDC providers.

pub(crate) mod backend;
pub(crate) mod kubelet;
pub(crate) mod nodes;
pub(crate) mod pod_network;
pub(crate) mod pool;
pub(crate) mod tls;
pub(crate) mod webhook;

use caravel_auth::Authority;
use caravel_store::Store;
use std::sync::Arc;

/// The dependencies of requests to webhooks, aggregated API servers and OIDC providers.
pub(crate) struct Outbound {
    pub store: Store,
    pub nodes: nodes::Nodes,
    pub authority: Arc<Authority>,
    /// The TLS settings that present the front-proxy client certificate.
    pub front_proxy_tls: Arc<rustls::ClientConfig>,
    pub connections: pool::Pool,
}
