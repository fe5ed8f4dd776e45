//! Certificates and trust that are renewed, and follow a CA rotation, inside one rustls configuration, so that its holders need no update.

use anyhow::Result;
use caravel_auth::authority::Cas;
use caravel_auth::certificate::{Issued, parse_pem};
use caravel_auth::{Authority, CertificateError, signing_time, tls};
use caravel_client::describe;
use parking_lot::Mutex;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureScheme};
use std::sync::Arc;
use std::time::SystemTime;

type Make<T> = Box<dyn Fn(&Authority) -> Result<Arc<T>> + Send + Sync>;

/// A value derived from the CAs, and derived again at its first use after they change or renewal is due.
pub(super) struct Live<T> {
    authority: Arc<Authority>,
    make: Make<T>,
    made: Mutex<Made<T>>,
}

struct Made<T> {
    cas: Arc<Cas>,
    at: SystemTime,
    value: Arc<T>,
}

impl<T> Made<T> {
    fn new(authority: &Authority, make: &Make<T>) -> Result<Self> {
        Ok(Self {
            cas: authority.cas(),
            at: signing_time::now(),
            value: make(authority)?,
        })
    }
}

impl<T> Live<T> {
    fn new(authority: &Arc<Authority>, make: Make<T>) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            made: Mutex::new(Made::new(authority, &make)?),
            authority: authority.clone(),
            make,
        }))
    }

    fn get(&self) -> Arc<T> {
        let mut made = self.made.lock();
        let cas = self.authority.cas();
        if !Arc::ptr_eq(&made.cas, &cas) || signing_time::is_due(made.at) {
            match Made::new(&self.authority, &self.make) {
                Ok(new) => *made = new,
                Err(error) => {
                    tracing::error!("renew a certificate of this server: {}", describe(&error))
                }
            }
        }
        made.value.clone()
    }
}

impl<T> std::fmt::Debug for Live<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Live").finish_non_exhaustive()
    }
}

pub(super) fn certificate(
    authority: &Arc<Authority>,
    issue: impl Fn(&Authority) -> Result<Issued, CertificateError> + Send + Sync + 'static,
) -> Result<Arc<Live<CertifiedKey>>> {
    let make = move |authority: &Authority| {
        let issued = issue(authority)?;
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes())
            .map_err(|error| anyhow::anyhow!("read the key of a new certificate: {error}"))?;
        let key = CertifiedKey::from_der(parse_pem(&issued.cert_pem), key, &tls::provider())?;
        Ok(Arc::new(key))
    };
    Live::new(authority, Box::new(make))
}

/// Accepts the servers that have a certificate of the cluster's CA.
pub(super) fn verifier(authority: &Arc<Authority>) -> Result<Arc<dyn ServerCertVerifier>> {
    let make = |authority: &Authority| {
        let mut roots = RootCertStore::empty();
        for ca in parse_pem(&authority.ca_pem()) {
            roots.add(ca)?;
        }
        Ok(WebPkiServerVerifier::builder_with_provider(roots.into(), tls::provider()).build()?)
    };
    let trusted = Live::new(authority, Box::new(make))?;
    Ok(caravel_tls::verifier(&tls::provider(), move |presented| {
        presented.at(tls::now()).verify(&*trusted.get())
    }))
}

impl ResolvesServerCert for Live<CertifiedKey> {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }
}

impl ResolvesClientCert for Live<CertifiedKey> {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
