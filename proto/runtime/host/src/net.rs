//! Opens outgoing TCP connections.

use std::io;

use tokio::net::{TcpStream, ToSocketAddrs};

use crate::per_host::is_simulated;

/// Tries each address that `address` resolves to. The caller sets the deadline. A simulated host never reaches the real network.
pub async fn connect(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    if is_simulated() {
        return Err(io::ErrorKind::NetworkUnreachable.into());
    }
    TcpStream::connect(address).await
}
