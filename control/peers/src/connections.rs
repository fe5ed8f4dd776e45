//! Pools the connections to other servers. There are two connections to each server, called
//! *lanes*: one for small, urgent calls, and one for bulk data. A connection is opened on first
//! use. HTTP/2 pings check it, because a hung process keeps its sockets open.

use crate::PeerTls;
use crate::failure::NotConnected;
use crate::redirects::Redirects;
use caravel_store::Target;
use hyper_util::client::legacy::connect::HttpConnector;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// The timeout for establishing a TCP connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A silent connection is pinged this often.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// On a slow link, a ping can wait a long time behind queued data.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(30);
/// This socket option detects a dead link sooner than pings: the kernel closes a connection whose
/// data is unacknowledged for this long.
pub(crate) const TCP_USER_TIMEOUT: Duration = Duration::from_secs(4);
/// The HTTP/2 flow-control window: the bytes that may be in flight on one connection.
pub(crate) const WINDOW: u32 = 8 << 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Heartbeats, votes, forwarded writes and read-index requests.
    Urgent,
    /// Log entries and snapshots.
    Bulk,
}

#[derive(Clone)]
pub(crate) struct Connection {
    /// The server's ID and the lane.
    key: (u64, Lane),
    address: String,
    pub channel: Channel,
    /// When the connection was created, or last received a response.
    last_response: Arc<Mutex<Instant>>,
}

impl Connection {
    pub fn record_response(&self) {
        *self.last_response.lock() = Instant::now();
    }
}

#[derive(Default)]
pub(crate) struct Connections {
    open: Mutex<BTreeMap<(u64, Lane), Connection>>,
    /// The new addresses of servers that have moved, until the Raft membership lists them.
    pub redirects: Redirects,
}

impl Connections {
    pub fn clear(&self) {
        self.open.lock().clear();
    }

    /// Returns the pooled connection to a server, or creates one.
    pub fn to(&self, target: &Target, lane: Lane, tls: &PeerTls) -> Result<Connection, Status> {
        let redirected = self.redirects.resolve(target, Instant::now());
        let target = redirected.as_ref().unwrap_or(target);
        let mut connections = self.open.lock();
        let known = connections.get(&(target.id, lane));
        if let Some(connection) = known.filter(|connection| connection.address == target.address) {
            return Ok(connection.clone());
        }
        let connection = Connection {
            key: (target.id, lane),
            address: target.address.clone(),
            channel: connect(target, tls)?,
            last_response: Arc::new(Mutex::new(Instant::now())),
        };
        connections.insert(connection.key, connection.clone());
        Ok(connection)
    }

    /// Handles a call that has timed out: drops its `connection` if that has been silent for
    /// `CONNECT_TIMEOUT`, so that the next call opens a new one.
    ///
    /// Nothing else detects a TLS handshake that is stuck, possibly for over a minute. The connect
    /// timeout covers only TCP's handshake, and pings begin only after TLS's.
    pub fn record_timeout(&self, connection: &Connection) {
        if connection.last_response.lock().elapsed() < CONNECT_TIMEOUT {
            return;
        }
        let mut connections = self.open.lock();
        // Another call may already have replaced the connection. Keep such a replacement.
        if connections
            .get(&connection.key)
            .is_some_and(|known| Arc::ptr_eq(&known.last_response, &connection.last_response))
        {
            connections.remove(&connection.key);
        }
    }
}

fn connect(to: &Target, tls: &PeerTls) -> Result<Channel, Status> {
    let failed = |error: &dyn std::fmt::Display| {
        Status::unavailable(format!("server {} at {}: {error}", to.id, to.address))
    };
    let endpoint =
        Endpoint::from_shared(format!("https://{}", to.address)).map_err(|error| failed(&error))?;
    let endpoint = tls
        .towards(to.id, endpoint)
        .map_err(|error| failed(&error))?
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW);
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
    let tcp = tower::ServiceExt::<tonic::transport::Uri>::map_err(tcp, |error| {
        NotConnected(Box::new(error))
    });
    Ok(endpoint.connect_with_connector_lazy(tcp))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CallFailure;
    use caravel_auth::certificate::{Ca, Issued, Profile};
    use caravel_rpc::peer::v1::{ObserveRequest, peer_client::PeerClient};
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpSocket, TcpStream};

    /// Calls a local port, and classifies the failure. If `is_listening`, `serve` handles the
    /// connection, and gets an expired certificate that it can present.
    async fn failure(
        is_listening: bool,
        serve: impl AsyncFnOnce(&mut TcpStream, &Issued),
    ) -> CallFailure {
        let day = Duration::from_secs(86_400);
        let past = caravel_api::clock::machine() - 30 * day;
        let ca = Ca::create("test", past).unwrap();
        let profile = Profile::Server {
            name: "peer".into(),
            group: None,
            dns: vec![caravel_auth::authority::peer_name(2)],
            ips: Vec::new(),
        };
        let issued = ca.issue(&profile, past, day).unwrap();
        let tls = PeerTls {
            ca: ca.cert_pem().to_owned(),
            certificate: issued.cert_pem.clone(),
            key: issued.key_pem.clone(),
        };
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let mut client = PeerClient::new(connect(&Target { id: 2, address }, &tls).unwrap());
        let call = client.observe(ObserveRequest::default());
        if !is_listening {
            return CallFailure::of(&call.await.unwrap_err());
        }
        let listener = socket.listen(1).unwrap();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            serve(&mut stream, &issued).await;
            stream
        };
        CallFailure::of(&tokio::join!(call, server).0.unwrap_err())
    }

    #[tokio::test]
    async fn real_failures_are_classified() {
        let is_listening = false;
        assert_eq!(
            failure(is_listening, async |_, _| ()).await,
            CallFailure::NotConnected
        );
        let is_listening = true;
        let expired = failure(is_listening, async |stream, issued| {
            let config = caravel_auth::tls::server_config(&issued.cert_pem, &issued.key_pem);
            _ = tokio_rustls::TlsAcceptor::from(config.unwrap())
                .accept(stream)
                .await;
        });
        assert_eq!(expired.await, CallFailure::PeerCertificateExpired);
        for (alert, expected) in [
            (
                rustls::AlertDescription::CertificateExpired,
                CallFailure::OwnCertificateExpired,
            ),
            (rustls::AlertDescription::UnknownCA, CallFailure::Other),
        ] {
            // A TLS record with a fatal alert.
            let record = [21, 3, 3, 0, 2, 2, u8::from(alert)];
            let refused = failure(is_listening, async |stream, _| {
                stream.write_all(&record).await.unwrap()
            });
            assert_eq!(refused.await, expected);
        }
    }
}
