//! Controllers of certificate requests. Follows `pkg/controller/certificates`.

use std::fmt;
use std::time::Duration;

use caravel_auth::Attributes;
use caravel_registry::certificates::x509::Request;

mod bootstrap;
pub mod cleaner;
pub mod signing;

/// The cluster's CA and its authorizer.
pub trait Issuer: Send + Sync {
    /// Signs a request that its signer has accepted. Returns the certificate in PEM, or the reason
    /// for the failure.
    fn sign(
        &self,
        request: &Request,
        usages: &[String],
        lifetime: Duration,
    ) -> Result<String, String>;
    /// Whether the authorizer allows a request with these attributes.
    fn allows(&self, attributes: &Attributes<'_>) -> bool;
    /// Whether no joining machine may have this node name, for example because it is a server's.
    fn reserves(&self, node: &str) -> bool;
}

impl fmt::Debug for dyn Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer").finish_non_exhaustive()
    }
}
