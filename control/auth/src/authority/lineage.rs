//! A lineage is the current CA, together with the certificates of the CAs that it has replaced
//! (docs/adr/029). A *rotation* replaces the CA and its key. A *renewal* gives the CA a new
//! certificate for the same key.
//!
//! A new CA is cross-signed by the old one, and every certificate from the new CA is sent together
//! with that cross-certificate. A client that still trusts only the old CA therefore accepts the
//! new certificates. The old CA is not cross-signed in turn, so its certificates are rejected once
//! it is dropped from the trust bundle. After a rotation from CA 1 to CA 2:
//!
//! ```text
//! issued chain:   leaf (signed by CA 2), CA 2 (signed by CA 1)
//! trust bundle:   CA 2 and CA 1 until the rotation is finished, then only CA 2
//! ```

use crate::authn::tls::{self, TlsError};
use crate::certificate::{Ca, CertificateError, Issued, parse_pem};
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::SystemTime;

/// The most cross-certificates in a chain, because verifiers limit a chain's length. A client that
/// never reloads its CA bundle keeps working for this many rotations.
const MAX_CROSS_CERTIFICATES: usize = 3;

/// The certificates of a CA's predecessors, in PEM. The predecessors' keys are never kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessors {
    /// The previous CA, trusted until the rotation is finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted: Option<String>,
    /// The certificate of each CA as signed by its predecessor, the newest first. After a renewal,
    /// the CA's earlier self-signed certificates follow them.
    #[serde(default)]
    pub cross_certificates: Vec<String>,
}

impl Predecessors {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug)]
pub struct Lineage {
    pub(super) ca: Arc<Ca>,
    pub(super) predecessors: Predecessors,
    pub(super) client_verifier: Arc<dyn ClientCertVerifier>,
}

impl Lineage {
    pub(super) fn new(ca: Arc<Ca>, predecessors: Predecessors) -> Result<Self, TlsError> {
        let mut roots = vec![ca.der().clone()];
        roots.extend(predecessors.trusted.iter().flat_map(|pem| parse_pem(pem)));
        Ok(Self {
            client_verifier: tls::chain_verifier(&roots)?,
            ca,
            predecessors,
        })
    }

    /// Creates the CA that replaces this one, and returns it with its predecessors.
    pub(super) fn successor(
        &self,
        name: &str,
        now: SystemTime,
    ) -> Result<(Ca, Predecessors), CertificateError> {
        let (ca, cross_certificate) = self.ca.successor(name, now)?;
        let older = self.predecessors.cross_certificates.iter().cloned();
        let all = std::iter::once(cross_certificate).chain(older);
        let predecessors = Predecessors {
            trusted: Some(self.ca.cert_pem().to_owned()),
            cross_certificates: all.take(MAX_CROSS_CERTIFICATES).collect(),
        };
        Ok((ca, predecessors))
    }

    /// Returns a new certificate for this CA. The current certificate stays in every chain, because
    /// join tokens, and nodes that are offline now, recognize the CA by that certificate's hash.
    pub(super) fn renewed(
        &self,
        now: SystemTime,
    ) -> Result<(String, Predecessors), CertificateError> {
        let mut predecessors = self.predecessors.clone();
        let chain = &mut predecessors.cross_certificates;
        chain.truncate(MAX_CROSS_CERTIFICATES - 1);
        // The current certificate comes last, because OpenSSL stops building a chain at the first
        // self-signed issuer.
        chain.push(self.ca.cert_pem().to_owned());
        Ok((self.ca.renewed(now)?, predecessors))
    }

    /// The trusted CAs in PEM, the signing one first.
    pub fn bundle(&self) -> String {
        let previous = self.predecessors.trusted.as_deref().unwrap_or_default();
        format!("{}{previous}", self.ca.cert_pem())
    }

    /// Appends the cross-certificates to `leaf`, a certificate that this CA has issued.
    pub(super) fn append_cross_certificates(&self, leaf: String) -> String {
        leaf + &self.predecessors.cross_certificates.concat()
    }

    pub(super) fn with_cross_certificates(&self, issued: Issued) -> Issued {
        Issued {
            cert_pem: self.append_cross_certificates(issued.cert_pem),
            ..issued
        }
    }

    /// Whether a client's chain, leaf first, is valid now.
    pub fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        is_valid(&*self.client_verifier, chain)
    }
}

pub(super) fn is_valid(verifier: &dyn ClientCertVerifier, chain: &[CertificateDer<'_>]) -> bool {
    chain
        .split_first()
        .is_some_and(|(leaf, rest)| verifier.verify_client_cert(leaf, rest, tls::now()).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authority;
    use crate::authority::DEFAULT_ISSUER;

    #[test]
    fn old_certificates_are_accepted_until_the_rotation_is_finished() {
        let load = |pem| Authority::load(&pem, DEFAULT_ISSUER).unwrap();
        let before = Authority::create(DEFAULT_ISSUER).unwrap();
        let during = load(before.rotated().unwrap());
        let after = load(during.to_pem().finished());
        let during_second = load(after.rotated().unwrap());
        let after_second = load(during_second.to_pem().finished());
        let stages = [&before, &during, &after, &after_second];
        // Whether the verifier at one stage (the row) accepts a certificate that was issued at
        // another (the column).
        let expected = [
            [true, true, true, true],
            [true, true, true, true],
            [false, true, true, true],
            [false, false, false, true],
        ];
        for (row, verifier) in stages.iter().enumerate() {
            for (column, issuer) in stages.iter().enumerate() {
                let admin = parse_pem(&issuer.issue_admin().unwrap().cert_pem);
                let proxy = parse_pem(&issuer.issue_front_proxy_client().unwrap().cert_pem);
                let (cas, accepted) = (verifier.cas(), expected[row][column]);
                assert_eq!(cas.cluster.accepts(&admin), accepted, "{row} {column}");
                assert_eq!(cas.front_proxy.accepts(&proxy), accepted, "{row} {column}");
                assert!(!cas.front_proxy.accepts(&admin) && !cas.cluster.accepts(&proxy));
            }
        }
    }

    #[test]
    fn a_cluster_that_never_rotated_stores_no_rotation_fields() {
        let pem = Authority::create(DEFAULT_ISSUER).unwrap().to_pem();
        let stored = serde_json::to_value(pem).unwrap();
        // The record has only its five basic fields, and none for predecessors.
        assert_eq!(stored.as_object().unwrap().len(), 5);
    }

    #[test]
    fn old_certificates_survive_renewals_but_not_a_later_rotation() {
        let load = |pem| Authority::load(&pem, DEFAULT_ISSUER).unwrap();
        let accepts = |verifier: &Authority, issuer: &Authority| {
            let admin = parse_pem(&issuer.issue_admin().unwrap().cert_pem);
            verifier.cas().cluster.accepts(&admin)
        };
        let first = Authority::create(DEFAULT_ISSUER).unwrap();
        let mut last = load(first.to_pem());
        for _ in 0..5 {
            let next = load(last.renewed(caravel_host::clock::machine()).unwrap());
            assert_ne!(next.ca_hash(), last.ca_hash());
            assert!(accepts(&first, &next) && accepts(&next, &first));
            let served = next.issue_server(&[], &[]).unwrap().cert_pem;
            assert!(served.contains(&first.ca_pem()) && served.contains(&last.ca_pem()));
            assert!(parse_pem(&served).len() <= 2 + MAX_CROSS_CERTIFICATES);
            last = next;
        }
        let rotated = load(last.rotated().unwrap().finished());
        assert!(accepts(&last, &rotated));
        assert!(!accepts(&rotated, &last) && !accepts(&rotated, &first));
    }

    #[test]
    fn chains_stay_short() {
        let authority = Authority::create(DEFAULT_ISSUER).unwrap();
        for _ in 0..6 {
            let next = authority.rotated().unwrap().finished();
            authority.replace(&next).unwrap();
        }
        let chain = parse_pem(&authority.issue_admin().unwrap().cert_pem);
        assert_eq!(chain.len(), 1 + MAX_CROSS_CERTIFICATES);
    }
}
