//! The TLS settings of a Gateway's port: its listeners' certificates, the validation of client
//! certificates, and the certificate that the Gateway presents to backends.
//!
//! A [`Frontend`] is one port of a Gateway, and its `uid` is the Gateway's. [`LoadedCertificates`]
//! holds the node's certificates by Secret, or `None` until the first set has arrived.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_gateway::config::{Listener, Mode};
use rustls::ServerConfig;
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;

use super::Frontend;
use crate::source::certificates::LoadedCertificates;

impl Frontend {
    /// Whether a connection that was accepted with the settings `earlier` is still valid. After the
    /// connection's handshake, another Gateway may have taken over the port, or the CA for client
    /// certificates may have changed.
    pub fn accepts_clients_of(&self, earlier: &Self) -> bool {
        std::ptr::eq(self, earlier)
            || (self.uid == earlier.uid && self.port.client_ca == earlier.port.client_ca)
    }

    /// Adds the Gateway's client certificate to the backend's TLS settings. Returns `None` while
    /// that certificate has not arrived.
    pub fn add_client_certificate(
        &self,
        tls: crate::pool::backend_tls::BackendTls,
        certificates: &LoadedCertificates,
    ) -> Option<crate::pool::backend_tls::BackendTls> {
        let Some(secret) = &self.client_certificate else {
            return Some(tls);
        };
        let loaded = certificates.borrow();
        let certificate = loaded.as_ref()?.get(secret)?;
        Some(tls.with_certificate(certificate.clone()))
    }

    /// Returns the rustls configuration for `listener`, or `None` if the listener has no
    /// certificate or the CA for client certificates is unusable.
    pub fn server_config(
        &self,
        listener: &Listener,
        certificates: &LoadedCertificates,
    ) -> Option<Arc<ServerConfig>> {
        if listener.certificates.is_empty() {
            return None;
        }
        let is_https = listener.mode == Mode::Https;
        let build = || {
            // Only HTTPS listeners validate client certificates.
            let client_ca = self.port.client_ca.as_ref().filter(|_| is_https);
            let builder = match client_ca {
                None => caravel_tls::server().with_no_client_auth(),
                Some(pem) => {
                    let roots = caravel_ingress_rules::certificate::roots(pem);
                    let verifier = WebPkiClientVerifier::builder_with_provider(
                        roots.into(),
                        caravel_tls::provider().into(),
                    )
                    .build()
                    .ok()?;
                    caravel_tls::server().with_client_cert_verifier(verifier)
                }
            };
            let mut config = builder.with_cert_resolver(Arc::new(Resolver {
                // The resolver needs only the listeners of the port.
                port: caravel_gateway::config::Port {
                    client_ca: None,
                    ..self.port.clone()
                },
                certificates: certificates.clone(),
            }));
            if is_https {
                config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            }
            Some(Arc::new(config))
        };
        // The port caches two configurations: at index 0 for TLS listeners, and at 1 for HTTPS.
        self.tls[usize::from(is_https)].get_or_init(build).clone()
    }
}

/// Chooses the server certificate during a handshake.
struct Resolver {
    port: caravel_gateway::config::Port,
    certificates: LoadedCertificates,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    /// Finds the listener for the SNI, and picks one of its certificates that matches the SNI and
    /// that the client supports. If there is none, picks the listener's first certificate.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        let loaded = self.certificates.borrow().clone()?;
        let listener = self.port.listener(&host)?;
        let lookup = |secret: &ObjectName| loaded.get(secret);
        let mut candidates = listener.certificates.iter().filter_map(lookup);
        let fallback = candidates.clone().next();
        let Ok(name) = ServerName::try_from(host.as_str()) else {
            return fallback.cloned();
        };
        let matching = candidates.find(|candidate| {
            let scheme = candidate.key.choose_scheme(hello.signature_schemes());
            scheme.is_some() && is_valid_for(candidate, &name)
        });
        matching.or(fallback).cloned()
    }
}

fn is_valid_for(certificate: &CertifiedKey, name: &ServerName<'_>) -> bool {
    let Some(leaf) = certificate.cert.first() else {
        return false;
    };
    ParsedCertificate::try_from(leaf)
        .is_ok_and(|parsed| rustls::client::verify_server_name(&parsed, name).is_ok())
}
