//! Sockets of what every machine answers itself: a successor may bind beside them, so that there is no gap, and their address
//! need not be there yet.

use std::io;
use std::net::SocketAddr;

use socket2::{Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

/// Connections that wait to be taken.
const BACKLOG: i32 = 128;
/// Bytes, for a burst of datagrams.
const BUFFER: usize = 1 << 20;

pub(crate) fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = bound(address, Type::DGRAM)?;
    // The kernel grants at most `net.core.rmem_max`.
    socket.set_recv_buffer_size(BUFFER)?;
    socket.set_send_buffer_size(BUFFER)?;
    UdpSocket::from_std(socket.into())
}

/// Listens on `address`.
///
/// # Errors
/// What the system says: another program is there that does not share.
pub fn listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound(address, Type::STREAM)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn bound(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    caravel_privileges::sockets::bind(address, kind, |socket| {
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(true)?;
        match address {
            SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
            SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
        }
        socket.set_nonblocking(true)
    })
}
