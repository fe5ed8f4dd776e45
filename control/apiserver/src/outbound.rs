//! HTTPS requests from the API server to webhooks and aggregated API servers, over pooled connections.

pub(crate) mod backend;
pub(crate) mod pool;
pub(crate) mod tls;
pub(crate) mod webhook;
