//! The credentials of a node's DNS server and Ingress proxy. A server signs them in the same
//! request as the node's own certificates (ADR 45).

use caravel_auth::certificate;
use caravel_client::Credential;
use caravel_rpc::cluster::v1::{SignNodeRequest, SignNodeResponse};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
pub struct ServiceCredentials {
    pub dns: KeyPair,
    pub ingress: KeyPair,
}

/// A certificate and its private key, in PEM.
#[derive(Clone, Serialize, Deserialize)]
pub struct KeyPair {
    pub cert: String,
    pub key: String,
}

impl KeyPair {
    pub fn credential(&self) -> Credential {
        Credential::Certificate {
            cert: self.cert.clone(),
            key: self.key.clone(),
        }
    }
}

/// Newly generated private keys whose certificates are not signed yet.
pub(crate) struct ServiceKeys {
    dns: String,
    ingress: String,
}

impl ServiceKeys {
    /// Generates the keys, and adds their signing requests to the node's `request`.
    pub fn generate_for(request: &mut SignNodeRequest) -> anyhow::Result<Self> {
        let (dns, ingress);
        (dns, request.dns_csr) = certificate::signing_request(&request.node_name)?;
        (ingress, request.ingress_csr) = certificate::signing_request(&request.node_name)?;
        Ok(Self { dns, ingress })
    }

    /// Pairs the keys with their certificates. Returns `None` if the response has no such
    /// certificates, because the server runs an older release.
    pub fn signed(self, response: &SignNodeResponse) -> Option<ServiceCredentials> {
        let pair = |cert: &str, key| {
            (!cert.is_empty()).then(|| KeyPair {
                cert: cert.to_owned(),
                key,
            })
        };
        Some(ServiceCredentials {
            dns: pair(&response.dns_certificate, self.dns)?,
            ingress: pair(&response.ingress_certificate, self.ingress)?,
        })
    }
}
