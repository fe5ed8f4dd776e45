//! Opens sockets for the services that every node runs itself, such as DNS. The sockets use
//! SO_REUSEPORT, so that a new process can take over without a gap, and IP_FREEBIND, so that the
//! address need not exist yet.

use std::io;
use std::net::SocketAddr;

use socket2::{Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

const LISTEN_BACKLOG: i32 = 128;
/// The buffers are large enough for a burst of datagrams.
const UDP_BUFFER_BYTES: usize = 1 << 20;

pub(crate) fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = bound(address, Type::DGRAM)?;
    // The kernel grants at most `net.core.rmem_max`.
    socket.set_recv_buffer_size(UDP_BUFFER_BYTES)?;
    socket.set_send_buffer_size(UDP_BUFFER_BYTES)?;
    UdpSocket::from_std(socket.into())
}

/// Listens on `address`.
///
/// # Errors
/// Binding fails, for example because another program has bound the port without SO_REUSEPORT.
pub fn listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound(address, Type::STREAM)?;
    socket.listen(LISTEN_BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn bound(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    // This uses a socket that was reserved in advance if there is one, and otherwise a new socket.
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
