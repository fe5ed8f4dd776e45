//! The client side of TLS inside the cluster: to servers, nodes and pods. Requests that leave the cluster use `caravel-http`.

mod unverified;
mod verifier;

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub use unverified::AnyCertificate;
pub use verifier::{Presented, verifier};

pub type Stream = tokio_rustls::client::TlsStream<TcpStream>;

/// Connects to `host`, a name or an IP address, which is also the server name. The caller sets the deadline.
///
/// # Errors
/// A host that cannot be reached, or a failed handshake.
pub async fn connect(config: Arc<ClientConfig>, host: &str, port: u16) -> io::Result<Stream> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(config).connect(name, stream).await
}
