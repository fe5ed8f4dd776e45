//! The controllers for CertificateSigningRequests. Follows `pkg/controller/certificates`.

use std::fmt;
use std::time::Duration;

use caravel_auth::Attributes;
use caravel_registry::certificates::x509::Request;

mod bootstrap;
pub mod cleaner;
pub mod signing;

/// The inputs that these controllers need from the server: the cluster's CA, and the API server's authorizer.
pub trait Issuer: Send + Sync {
    /// Signs a certificate request that has passed its signer's checks.
    ///
    /// Returns the certificate in PEM, or the reason for the failure.
    fn sign(
        &self,
        request: &Request,
        usages: &[String],
        lifetime: Duration,
    ) -> Result<String, String>;
    /// Whether the authorizer allows an API request with these attributes.
    fn allows(&self, attributes: &Attributes<'_>) -> bool;
    /// Whether this node name is reserved, so that no joining machine may use it. The name of a
    /// server is an example.
    fn reserves(&self, node: &str) -> bool;
}

impl fmt::Debug for dyn Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer").finish_non_exhaustive()
    }
}
