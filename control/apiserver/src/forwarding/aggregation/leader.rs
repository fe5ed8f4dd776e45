//! Locates the leader, for requests that only it can serve.

use std::net::SocketAddr;
use std::sync::Arc;

/// Where the leader is, as this server sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderLocation {
    /// This server is the leader.
    Here,
    /// The leader serves the API at this address.
    At(SocketAddr),
    /// No leader is known.
    Nobody,
}

/// Locates the leader, and holds the TLS settings for connecting to it.
#[derive(Clone)]
pub struct Leader {
    /// Returns the leader's current location.
    pub locate: Arc<dyn Fn() -> LeaderLocation + Send + Sync>,
    /// Looks up a server's API address by its Raft member ID.
    pub address: Arc<dyn Fn(u64) -> Option<SocketAddr> + Send + Sync>,
    /// Presents the front-proxy client certificate.
    pub tls: Arc<rustls::ClientConfig>,
}
