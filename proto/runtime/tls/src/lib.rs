//! TLS for connections inside the cluster: to servers, nodes and pods. Requests that leave the
//! cluster use `caravel-http`, which builds on the crypto provider of this crate.

mod cause;
pub mod pake;
mod subject;
mod unverified;
mod verifier;

use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub use cause::tls_cause;
pub use subject::user_of;
pub use unverified::AnyCertificate;
pub use verifier::{Presented, verifier};

pub type Stream = tokio_rustls::client::TlsStream<TcpStream>;

/// The cryptography of all TLS connections.
#[must_use]
#[allow(deprecated)] // ring has no post-quantum key exchange: docs/status.md.
pub fn provider() -> CryptoProvider {
    CryptoProvider {
        // Prefer the cheaper curves, as Go does. By default rustls prefers P-384, which would take
        // most of a handshake's CPU time. That matters after a server's restart, when all nodes
        // connect at once.
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..rustls::crypto::ring::default_provider()
    }
}

/// A client's configuration, with TLS 1.2 and 1.3.
#[must_use]
pub fn client() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(provider().into());
    builder
        .with_safe_default_protocol_versions()
        .expect("ring supports both versions")
}

/// A server's configuration, with TLS 1.2 and 1.3.
#[must_use]
pub fn server() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(provider().into());
    builder
        .with_safe_default_protocol_versions()
        .expect("ring supports both versions")
}

/// Connects to `host`, which is a name or an IP address and is also used as the TLS server name.
/// The caller must apply a timeout.
///
/// # Errors
/// A host that cannot be reached, or a failed handshake.
pub async fn connect(config: Arc<ClientConfig>, host: &str, port: u16) -> io::Result<Stream> {
    let stream = caravel_host::net::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(config).connect(name, stream).await
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup::{X25519, secp256r1, secp384r1};

    #[test]
    fn the_curves_are_in_the_order_of_go() {
        let groups = super::provider().kx_groups;
        let names: Vec<_> = groups.iter().map(|group| group.name()).collect();
        assert_eq!(names, [X25519, secp256r1, secp384r1]);
    }
}
