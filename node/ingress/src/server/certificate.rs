//! Builds the proxy's TLS settings for Ingresses. The certificate is selected by SNI, with a
//! self-signed fallback.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::source::certificates::LoadedCertificates;
use crate::source::state::Current;

/// Common name of the self-signed certificate for hosts without a Secret.
const DEFAULT_SUBJECT: &str = "Caravel Ingress default certificate";

struct Resolver {
    /// The proxy's latest routing state, which maps each host to the name of its TLS Secret.
    current: Current,
    /// The parsed certificates, by the name of their Secret.
    certificates: LoadedCertificates,
    /// A self-signed certificate, for hosts without a usable one.
    fallback: Arc<CertifiedKey>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let state = self.current.borrow().clone()?;
        let (table, host) = (&state.routes.table, hello.server_name().unwrap_or_default());
        let secret = table.secret(host).or_else(|| table.default_secret());
        let from_secret =
            secret.and_then(|name| self.certificates.borrow().as_ref()?.get(name).cloned());
        Some(from_secret.unwrap_or_else(|| self.fallback.clone()))
    }
}

pub(super) fn server_config(
    current: &Current,
    certificates: &LoadedCertificates,
) -> anyhow::Result<Arc<ServerConfig>> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = rcgen::CertificateParams::new(["ingress.invalid".to_owned()])?;
    let subject = &mut params.distinguished_name;
    subject.push(rcgen::DnType::CommonName, DEFAULT_SUBJECT);
    let (chain, key) = (params.self_signed(&key)?.pem(), key.serialize_pem());
    let fallback = caravel_ingress_rules::certificate::from_pem(chain.as_bytes(), key.as_bytes());
    let resolver = Resolver {
        current: current.clone(),
        certificates: certificates.clone(),
        fallback: fallback.map_err(anyhow::Error::msg)?.key.into(),
    };
    let mut tls = caravel_tls::server()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(resolver));
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(tls.into())
}
