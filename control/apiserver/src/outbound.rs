//! HTTPS requests from the API server to nodes, webhooks, aggregated API servers and OIDC providers.

pub(crate) mod backend;
pub(crate) mod kubelet;
pub(crate) mod nodes;
pub(crate) mod pod_network;
pub(crate) mod pool;
pub(crate) mod tls;
pub(crate) mod webhook;
