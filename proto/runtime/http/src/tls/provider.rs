//! A rustls crypto provider that extends `ring` with the ECDSA variants that Go supports and `ring`
//! lacks: P-521 with any hash, and SHA-512 with any curve.
//!
//! The provider is only for outgoing connections, because the added algorithms are too slow to
//! offer to unauthenticated clients.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest;
use rustls::SignatureScheme;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    hash: Hash,
}

/// The algorithms of the scheme `ECDSA_NISTP521_SHA512`. P-521 must come first, because in TLS 1.3
/// rustls uses only the first algorithm. TLS 1.2 allows the scheme's hash with any curve.
const ANY_CURVE_SHA512: &[&dyn SignatureVerificationAlgorithm] = &[
    &Ecdsa {
        curve: Curve::P521,
        hash: Hash::Sha512,
    },
    &Ecdsa {
        curve: Curve::P384,
        hash: Hash::Sha512,
    },
    &Ecdsa {
        curve: Curve::P256,
        hash: Hash::Sha512,
    },
];
const P521_SHA256: &dyn SignatureVerificationAlgorithm = &Ecdsa {
    curve: Curve::P521,
    hash: Hash::Sha256,
};
const P521_SHA384: &dyn SignatureVerificationAlgorithm = &Ecdsa {
    curve: Curve::P521,
    hash: Hash::Sha384,
};

impl Ecdsa {
    fn verify(
        &self,
        key: &[u8],
        prehash: &[u8],
        signature: &[u8],
    ) -> Result<(), p521::ecdsa::Error> {
        match self.curve {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(prehash, &p256::ecdsa::Signature::from_der(signature)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(prehash, &p384::ecdsa::Signature::from_der(signature)?),
            Curve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(prehash, &p521::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let algorithm = match self.hash {
            Hash::Sha256 => &digest::SHA256,
            Hash::Sha384 => &digest::SHA384,
            Hash::Sha512 => &digest::SHA512,
        };
        self.verify(key, digest::digest(algorithm, message).as_ref(), signature)
            .or(Err(InvalidSignature))
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.curve {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.hash {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let mut provider = caravel_tls::provider();
        provider.kx_groups.push(&super::secp521r1::Group);
        let algorithms = &mut provider.signature_verification_algorithms;
        // `mapping` lists the algorithms of each signature scheme of the handshake, and `all` lists
        // the algorithms for certificates. Both must be `'static`, so the new lists are leaked.
        let mut mapping = algorithms.mapping.to_vec();
        for (scheme, known) in &mut mapping {
            // In TLS 1.2 a scheme fixes only the hash, so a P-521 key may use these two schemes.
            let with_p521 = match scheme {
                SignatureScheme::ECDSA_NISTP256_SHA256 => P521_SHA256,
                SignatureScheme::ECDSA_NISTP384_SHA384 => P521_SHA384,
                _ => continue,
            };
            let mut extended = known.to_vec();
            extended.push(with_p521);
            *known = extended.leak();
        }
        mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, ANY_CURVE_SHA512));
        algorithms.mapping = mapping.leak();
        algorithms.all = [
            algorithms.all,
            ANY_CURVE_SHA512,
            &[P521_SHA256, P521_SHA384],
        ]
        .concat()
        .leak();
        Arc::new(provider)
    });
    PROVIDER.clone()
}
