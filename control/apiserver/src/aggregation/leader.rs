//! How the server that leads is found.

use std::net::SocketAddr;
use std::sync::Arc;

/// Where the leader is, as this server sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderLocation {
    /// This one.
    Here,
    /// The one whose API is reached here.
    At(SocketAddr),
    /// None that is known.
    Nobody,
}

/// How the server that leads is found and spoken to.
#[derive(Clone)]
pub struct Leader {
    pub who: Arc<dyn Fn() -> LeaderLocation + Send + Sync>,
    /// The API address of the server with a member ID.
    pub address: Arc<dyn Fn(u64) -> Option<SocketAddr> + Send + Sync>,
    /// Shows the front proxy's certificate.
    pub tls: Arc<rustls::ClientConfig>,
}
