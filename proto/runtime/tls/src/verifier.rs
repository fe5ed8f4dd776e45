//! Builds a rustls verifier from a closure that checks the server's certificate. The handshake's
//! signatures are always verified.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

/// A server's certificates, with the name and the time that they must be valid for.
pub struct Presented<'a> {
    pub leaf: &'a CertificateDer<'a>,
    pub intermediates: &'a [CertificateDer<'a>],
    name: &'a ServerName<'a>,
    ocsp: &'a [u8],
    now: UnixTime,
}

impl Presented<'_> {
    /// The same certificates, to be verified as of `now` instead of this machine's current time.
    #[must_use]
    pub fn at(&self, now: UnixTime) -> Self {
        Self { now, ..*self }
    }

    /// Verifies the certificates with the verifier `trusted`.
    ///
    /// # Errors
    /// Fails if `trusted` refuses the chain or the name.
    pub fn verify(&self, trusted: &dyn ServerCertVerifier) -> Result<ServerCertVerified, Error> {
        trusted.verify_server_cert(
            self.leaf,
            self.intermediates,
            self.name,
            self.ocsp,
            self.now,
        )
    }
}

pub fn verifier(
    provider: &CryptoProvider,
    check: impl Fn(&Presented<'_>) -> Result<ServerCertVerified, Error> + Send + Sync + 'static,
) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Verifier {
        algorithms: provider.signature_verification_algorithms,
        check: Box::new(check),
    })
}

type Check = dyn Fn(&Presented<'_>) -> Result<ServerCertVerified, Error> + Send + Sync;

struct Verifier {
    algorithms: WebPkiSupportedAlgorithms,
    check: Box<Check>,
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Verifier").finish_non_exhaustive()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        (self.check)(&Presented {
            leaf,
            intermediates,
            name,
            ocsp,
            now,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
