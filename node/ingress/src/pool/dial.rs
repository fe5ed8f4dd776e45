//! Opens a connection to a pod.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::failure::Failure;
use crate::limits::shares::Account;
use crate::pool::backend_tls::BackendTls;
use crate::server::socket::{Io, Socket};

pub(super) const HTTP1: &[u8] = b"http/1.1";
/// The connect timeout is short, because a connection attempt to a pod that was just deleted is not
/// refused, but gets no response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The fixed size of the socket's receive buffer. Otherwise the kernel would grow the buffer to
/// megabytes, which would stay filled while the proxy's client does not read.
const RECEIVE_BUFFER: usize = 256 << 10;

/// The connection pool's key: the address, the ID of the TLS settings, and
/// `Peer::hides_proxy_identity`.
pub(super) type Key = (SocketAddr, Option<u64>, bool);

#[derive(Clone, Copy)]
pub(super) struct Peer<'a> {
    pub address: SocketAddr,
    pub tls: Option<&'a BackendTls>,
    /// Whether to use the default IP TTL. Otherwise the packets get a special TTL, by which
    /// NetworkPolicies recognize the ingress proxy.
    pub hides_proxy_identity: bool,
    /// The request's timeout.
    pub timeout: Duration,
}

impl Peer<'_> {
    pub fn key(&self) -> Key {
        (
            self.address,
            self.tls.map(|tls| tls.id),
            self.hides_proxy_identity,
        )
    }

    /// Connects, with TLS if the peer needs it. `protocol` is offered by ALPN, and the connection's
    /// buffers are charged to `account`.
    pub async fn connect(
        self,
        protocol: Option<&[u8]>,
        account: &Arc<Account>,
    ) -> Result<Box<dyn Io>, Failure> {
        #[cfg(test)]
        if let Some(stream) = super::in_memory::connect(self.address) {
            return Ok(Box::new(stream));
        }
        let stream = self
            .tcp()
            .await
            .map_err(|error| Failure::Connect(self.address, error.into()))?;
        let mut socket = Socket::new(stream, account.clone());
        // An HTTP/1.1 backend may respond to an upload early and close the connection. Ignore write
        // errors, so that its response is still read.
        socket.ignores_write_errors = protocol == Some(HTTP1);
        let Some(tls) = self.tls else {
            return Ok(Box::new(socket));
        };
        let handshake = Box::pin(tls.connect(socket, protocol));
        let error = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => return Ok(Box::new(stream)),
            Ok(Err(error)) => error,
            Err(elapsed) => elapsed.into(),
        };
        Err(Failure::Tls(self.address, Arc::new(error)))
    }

    async fn tcp(self) -> io::Result<TcpStream> {
        let is_ipv4 = self.address.is_ipv4();
        let socket = if is_ipv4 {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        if !self.hides_proxy_identity {
            // NetworkPolicies recognize the proxy by this TTL.
            let ttl = caravel_net::ingress_identity::TTL.into();
            if is_ipv4 {
                SockRef::from(&socket).set_ttl_v4(ttl)?;
            } else {
                SockRef::from(&socket).set_unicast_hops_v6(ttl)?;
            }
        }
        let stream = timeout(
            CONNECT_TIMEOUT,
            caravel_host::net::connect_socket(socket, self.address),
        )
        .await??;
        stream.set_nodelay(true)?;
        crate::server::timeouts::detect_dead_peer(&SockRef::from(&stream))?;
        SockRef::from(&stream).set_recv_buffer_size(RECEIVE_BUFFER)?;
        Ok(stream)
    }
}
