//! Certificates and trust roots that update themselves inside a rustls configuration, on renewal and on CA rotation.
//! The code that uses the configuration never has to replace it.
//!
//! The `Authority` holds the cluster's current CAs (`SigningKeys`), and issues certificates.

use anyhow::Result;
use caravel_auth::authority::SigningKeys;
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

type Derive<T> = Box<dyn Fn(&Authority) -> Result<Arc<T>> + Send + Sync>;

/// A value that is derived from the cluster's CAs. It is derived again at its first use after the
/// CAs have changed, or after half of a certificate's lifetime has passed.
pub(super) struct Live<T> {
    authority: Arc<Authority>,
    derive: Derive<T>,
    derived: Mutex<Derived<T>>,
}

struct Derived<T> {
    /// The CAs that the value was derived from.
    cas: Arc<SigningKeys>,
    /// When the value was derived.
    at: SystemTime,
    value: Arc<T>,
}

impl<T> Derived<T> {
    fn new(authority: &Authority, derive: &Derive<T>) -> Result<Self> {
        Ok(Self {
            cas: authority.cas(),
            at: signing_time::now(),
            value: derive(authority)?,
        })
    }
}

impl<T> Live<T> {
    fn new(authority: &Arc<Authority>, derive: Derive<T>) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            derived: Mutex::new(Derived::new(authority, &derive)?),
            authority: authority.clone(),
            derive,
        }))
    }

    fn get(&self) -> Arc<T> {
        let mut derived = self.derived.lock();
        let cas = self.authority.cas();
        if !Arc::ptr_eq(&derived.cas, &cas) || signing_time::is_due(derived.at) {
            match Derived::new(&self.authority, &self.derive) {
                Ok(new) => *derived = new,
                Err(error) => {
                    tracing::error!("renew a certificate of this server: {}", describe(&error))
                }
            }
        }
        derived.value.clone()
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
    let derive = move |authority: &Authority| {
        let issued = issue(authority)?;
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes())
            .map_err(|error| anyhow::anyhow!("read the key of a new certificate: {error}"))?;
        let key = CertifiedKey::from_der(parse_pem(&issued.cert_pem), key, &tls::provider())?;
        Ok(Arc::new(key))
    };
    Live::new(authority, Box::new(derive))
}

/// Accepts the servers that have a certificate of the cluster's CA.
pub(super) fn verifier(authority: &Arc<Authority>) -> Result<Arc<dyn ServerCertVerifier>> {
    let derive = |authority: &Authority| {
        let mut roots = RootCertStore::empty();
        for ca in parse_pem(&authority.ca_pem()) {
            roots.add(ca)?;
        }
        Ok(WebPkiServerVerifier::builder_with_provider(roots.into(), tls::provider()).build()?)
    };
    let trusted = Live::new(authority, Box::new(derive))?;
    Ok(caravel_tls::verifier(&tls::provider(), move |presented| {
        // Verify the server's certificates against the current CAs. If this machine's clock is
        // wrong, `tls::now()` is the time that the cluster's servers agree on.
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
