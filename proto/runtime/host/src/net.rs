//! Opens outgoing TCP connections. These functions fail in a simulation, which runs a whole cluster
//! in one thread and must never reach the real network.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream, ToSocketAddrs};

use crate::per_host::is_simulated;

/// Tries each address that `address` resolves to. The caller sets the deadline.
pub async fn connect(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    require_network()?;
    TcpStream::connect(address).await
}

/// Connects a socket on which the caller has set options.
pub async fn connect_socket(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpStream> {
    require_network()?;
    socket.connect(address).await
}

/// Connects from a thread outside the async runtime.
pub fn connect_blocking(address: SocketAddr, timeout: Duration) -> io::Result<std::net::TcpStream> {
    require_network()?;
    std::net::TcpStream::connect_timeout(&address, timeout)
}

fn require_network() -> io::Result<()> {
    if is_simulated() {
        return Err(io::ErrorKind::NetworkUnreachable.into());
    }
    Ok(())
}
