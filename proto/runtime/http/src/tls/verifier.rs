//! Verifies a server's certificate with webpki. If webpki refuses it, `chain::verify` tries the
//! more lenient rules of Go's `crypto/x509` as a fallback.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::{chain, provider};

/// A CA that is installed on the machine takes effect within this time, without a restart.
const SYSTEM_ROOTS_TTL: Duration = Duration::from_secs(30);
static SYSTEM_ROOTS: Mutex<Option<(Instant, Arc<CertPool>)>> = Mutex::new(None);

/// Which CAs are trusted: the machine's (`System`), the given ones (`Only`), or both. `Skip`
/// accepts any certificate.
#[derive(Debug)]
pub(super) enum Verifier {
    Skip,
    System,
    Only(CertPool),
    SystemAnd(CertPool),
}

/// A set of trusted certificates.
#[derive(Debug)]
pub(super) struct CertPool {
    certificates: Vec<CertificateDer<'static>>,
    anchors: RootCertStore,
}

impl CertPool {
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        // Only CAs become trust anchors. webpki lets any anchor sign, so a trusted server
        // certificate could otherwise issue certificates for other hosts.
        let mut anchors = RootCertStore::empty();
        anchors.add_parsable_certificates(
            certificates
                .iter()
                .filter(|certificate| chain::is_ca(certificate))
                .cloned(),
        );
        Self {
            certificates,
            anchors,
        }
    }

    fn system() -> Arc<Self> {
        let mut loaded = SYSTEM_ROOTS.lock();
        loaded.take_if(|(at, _)| at.elapsed() > SYSTEM_ROOTS_TTL);
        let (_, pool) = loaded.get_or_insert_with(|| {
            let certificates = rustls_native_certs::load_native_certs().certs;
            (Instant::now(), Arc::new(Self::new(certificates)))
        });
        pool.clone()
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let algorithms = provider().signature_verification_algorithms.all;
        let strict = ParsedCertificate::try_from(leaf).and_then(|parsed| {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.anchors,
                intermediates,
                now,
                algorithms,
            )?;
            verify_server_name(&parsed, name)
        });
        let Err(webpki_error) = strict else {
            return Ok(());
        };
        match chain::verify(leaf, intermediates, &self.certificates, name, now) {
            Ok(()) => Ok(()),
            // webpki's `Other` errors would mislead, because they name things that Go allows, such
            // as a CA certificate used as a leaf. Report why Go's rules refused the chain.
            Err(fallback_error)
                if matches!(
                    webpki_error,
                    Error::InvalidCertificate(CertificateError::Other(_))
                ) =>
            {
                Err(fallback_error.into())
            }
            Err(_) => Err(webpki_error),
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |pool: &CertPool| pool.verify(leaf, intermediates, name, now);
        // Loading the machine's CAs blocks, because hundreds of them are read from files and
        // parsed.
        let verify_by_system = || {
            caravel_host::blocking(|| {
                let pool = CertPool::system();
                if pool.certificates.is_empty() {
                    let why = "this machine has no CA certificates: install the package ca-certificates, or configure the server's CA";
                    return Err(Error::General(why.into()));
                }
                verify(&pool)
            })
        };
        match self {
            Self::Skip => {}
            Self::System => verify_by_system()?,
            Self::Only(pool) => verify(pool)?,
            Self::SystemAnd(pool) => {
                verify(pool).or_else(|error| verify_by_system().or(Err(error)))?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if matches!(self, Self::Skip) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        let mapping = provider().signature_verification_algorithms.mapping;
        let algorithms = mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = algorithms.map_or(&[][..], |(_, algorithms)| algorithms);
        if !chain::is_signed_by(
            &chain::public_key(certificate)?,
            algorithms,
            message,
            signed.signature(),
        ) {
            return Err(CertificateError::BadSignature.into());
        }
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if matches!(self, Self::Skip) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        let algorithms = provider().signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature_with_raw_key(
            message,
            &chain::public_key(certificate)?,
            signed,
            &algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_tasks_run_while_the_system_roots_are_loaded() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        // Holding this lock makes the verification below block, as a slow load would.
        let loading = SYSTEM_ROOTS.lock();
        let (sender, receiver) = std::sync::mpsc::channel();
        runtime.spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            let name = "host.test".try_into().unwrap();
            Verifier::System.verify_server_cert(&vec![].into(), &[], &name, &[], UnixTime::now())
        });
        let received = receiver.recv_timeout(Duration::from_secs(20));
        drop(loading);
        assert_eq!(received, Ok(()));
    }
}
