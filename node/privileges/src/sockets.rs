//! Listening sockets that a network service, such as the DNS server, creates as root before it
//! drops its privileges, and binds later.
//!
//! Only sockets of the same owner can share a port through `SO_REUSEPORT`. During an upgrade, the
//! new process of a service must share its port with the old one, and earlier releases ran their
//! services as root. The new process's sockets must therefore belong to root too.

use std::io;
use std::net::SocketAddr;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

/// The sockets that were created but are not bound yet.
static RESERVED: Mutex<Vec<(Domain, Type, Socket)>> = Mutex::new(Vec::new());

/// Creates a socket for a later [`bind`] to an address of this family.
pub fn reserve(address: SocketAddr, kind: Type) -> io::Result<()> {
    let domain = Domain::for_address(address);
    RESERVED
        .lock()
        .push((domain, kind, Socket::new(domain, kind, None)?));
    Ok(())
}

/// Binds a reserved socket, or a new one if there is none. If binding fails, the reserved socket is
/// kept for the next attempt.
pub fn bind(
    address: SocketAddr,
    kind: Type,
    configure: impl FnOnce(&Socket) -> io::Result<()>,
) -> io::Result<Socket> {
    let domain = Domain::for_address(address);
    let bind = |socket: &Socket| configure(socket).and_then(|()| socket.bind(&address.into()));
    let mut reserved = RESERVED.lock();
    match reserved
        .iter()
        .position(|entry| (entry.0, entry.1) == (domain, kind))
    {
        Some(index) => bind(&reserved[index].2).map(|()| reserved.swap_remove(index).2),
        None => {
            let socket = Socket::new(domain, kind, None)?;
            bind(&socket).map(|()| socket)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn a_reserved_socket_is_kept_if_its_port_is_in_use() {
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (taken, free) = (other.local_addr().unwrap(), ([127, 0, 0, 1], 0).into());
        reserve(taken, Type::STREAM).unwrap();
        let reserved = RESERVED.lock()[0].2.as_raw_fd();
        assert!(bind(taken, Type::STREAM, |_| Ok(())).is_err());
        let bound = bind(free, Type::STREAM, |_| Ok(())).unwrap();
        assert_eq!(bound.as_raw_fd(), reserved);
        assert!(bind(free, Type::STREAM, |_| Ok(())).is_ok());
    }
}
