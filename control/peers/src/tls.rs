//! Mutual TLS between servers. Each server presents a certificate that the cluster's CA signed and
//! that contains the server's ID. It accepts only such certificates from its peers.

use caravel_auth::authority::{PEER_GROUP, PEER_PREFIX, peer_name};
use caravel_auth::certificate::parse_pem;
use caravel_auth::signing_time;
use caravel_auth::tls::{now, provider};
use caravel_auth::validity::Validity;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::{CertificateError, RootCertStore};
use std::sync::Arc;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};

/// A server's peer certificate, its key and the trusted CAs, all in PEM.
#[derive(Clone)]
pub struct PeerTls {
    /// The trusted CAs; the first one signed `certificate`.
    pub ca: String,
    pub certificate: String,
    pub key: String,
}

impl PeerTls {
    /// Configures `endpoint` for mutual TLS with server `id`. Any other certificate is refused.
    pub(crate) fn towards(
        &self,
        id: u64,
        endpoint: Endpoint,
    ) -> Result<Endpoint, Box<dyn std::error::Error + Send + Sync>> {
        let config = ClientTlsConfig::new()
            .identity(Identity::from_pem(&self.certificate, &self.key))
            .domain_name(peer_name(id));
        let verifier = only_server(id, &self.ca)?;
        Ok(endpoint.tls_config_with_verifier(config, verifier)?)
    }
}

/// Accepts the certificates that were issued to server `id`. Checking the DNS name is not enough,
/// because earlier releases signed a node's serving certificate for any name that the node
/// requested.
fn only_server(
    id: u64,
    ca: &str,
) -> Result<Arc<dyn ServerCertVerifier>, Box<dyn std::error::Error + Send + Sync>> {
    let mut roots = RootCertStore::empty();
    for ca in parse_pem(ca) {
        roots.add(ca)?;
    }
    let trusted =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()?;
    Ok(caravel_tls::verifier(&provider(), move |presented| {
        let verified = presented.at(now()).verify(&*trusted)?;
        if server_of(presented.leaf) != Some(id) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        learn_time(presented.leaf);
        Ok(verified)
    }))
}

/// Learns the approximate time from a peer's verified certificate, if this machine's clock is not
/// set. Otherwise this server could issue itself a certificate that its peers see as expired.
/// `signing_time` is the clock by which it dates new certificates.
fn learn_time(verified: &[u8]) {
    if signing_time::is_impossible(caravel_api::clock::machine())
        && let Some(validity) = Validity::of_der(verified)
        && validity.issued() > signing_time::now()
    {
        signing_time::observe(validity.issued());
    }
}

/// Returns the ID of the server that a certificate (DER) was issued to, or `None` if it is not a server's.
pub(crate) fn server_of(certificate: &[u8]) -> Option<u64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let subject = certificate.subject();
    let is_in_peer_group = subject
        .iter_organization()
        .any(|group| group.as_str().is_ok_and(|group| group == PEER_GROUP));
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    if !is_in_peer_group {
        return None;
    }
    name.strip_prefix(PEER_PREFIX)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::Authority;
    use caravel_auth::authority::DEFAULT_ISSUER;
    use caravel_auth::certificate::{NotBefore, signing_request};
    use rustls::pki_types::{ServerName, UnixTime};

    #[test]
    fn only_a_peer_certificate_yields_a_server_id() {
        let authority = Authority::create(DEFAULT_ISSUER).unwrap();
        let of = |pem: &str| server_of(&parse_pem(pem)[0]);
        assert_eq!(of(&authority.issue_peer(7).unwrap().cert_pem), Some(7));
        assert_eq!(of(&authority.issue_admin().unwrap().cert_pem), None);
        // A user can be named like a server, but is not in the servers' group.
        let impostor = authority.issue_client("caravel:server:7", None).unwrap();
        assert_eq!(of(&impostor.cert_pem), None);
        assert_eq!(server_of(b"nothing"), None);
    }

    #[test]
    fn a_server_trusts_only_the_certificate_of_the_server_that_it_calls() {
        let authority = Authority::create(DEFAULT_ISSUER).unwrap();
        let (_, request) = signing_request("server").unwrap();
        // The first release signed a serving certificate with a server's DNS name for any holder of
        // a node's join token.
        let node = authority
            .sign_node_server(&peer_name(7), &request, &[], NotBefore::Recent)
            .unwrap();
        let name = ServerName::try_from(peer_name(7)).unwrap();
        let verifier = only_server(7, &authority.ca_pem()).unwrap();
        for (certificate, is_accepted) in [
            (authority.issue_peer(7).unwrap().cert_pem, true),
            (authority.issue_peer(8).unwrap().cert_pem, false),
            (node, false),
            (authority.issue_admin().unwrap().cert_pem, false),
        ] {
            let leaf = &parse_pem(&certificate)[0];
            let result = verifier.verify_server_cert(leaf, &[], &name, &[], UnixTime::now());
            assert_eq!(result.is_ok(), is_accepted, "{result:?}");
        }
    }
}
