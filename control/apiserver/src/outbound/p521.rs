//! Verifies ECDSA signatures on P-521, which ring lacks and cert-manager can issue.
//!
//! Only for connections that this server opens: it is too slow to offer to unauthenticated clients.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Verifier as _;
use p521::ecdsa::{Signature, VerifyingKey};
use rustls::SignatureScheme;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};

#[derive(Debug)]
struct P521Sha512;

const ALGORITHM: &[&dyn SignatureVerificationAlgorithm] = &[&P521Sha512];

impl SignatureVerificationAlgorithm for P521Sha512 {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let key = VerifyingKey::from_sec1_bytes(public_key);
        key.and_then(|key| key.verify(message, &Signature::from_der(signature)?))
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_SHA512
    }
}

/// The program's crypto provider, with P-521 added.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let mut provider = Arc::unwrap_or_clone(caravel_auth::tls::provider());
        let algorithms = &mut provider.signature_verification_algorithms;
        let scheme = [(SignatureScheme::ECDSA_NISTP521_SHA512, ALGORITHM)];
        algorithms.all = [algorithms.all, ALGORITHM].concat().leak();
        algorithms.mapping = [algorithms.mapping, &scheme].concat().leak();
        Arc::new(provider)
    });
    PROVIDER.clone()
}
