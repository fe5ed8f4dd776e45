//! The TLS settings for calling a webhook or an aggregated API server: how its certificate is
//! verified, and whether this API server presents a client certificate.

use crate::connection::body::BoxError;
use caravel_http::Roots;
use rustls::ClientConfig;
use rustls::client::Resumption;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Tls {
    pub server_name: String,
    /// The trusted CAs in PEM. Without them, an aggregated API server is verified against the
    /// cluster's CA, and a webhook against the system's roots.
    pub ca_bundle: Option<Vec<u8>>,
    pub skip_verify: bool,
    /// Whether to present the front-proxy client certificate. It is never presented to a webhook.
    pub front_proxy: bool,
}

impl Tls {
    /// Builds the client configuration. The argument, unlike the flag `self.front_proxy`, is a
    /// ready configuration that trusts the cluster's CA and has the front-proxy client certificate.
    pub(super) fn config(&self, front_proxy: &ClientConfig) -> Result<Arc<ClientConfig>, BoxError> {
        let settings = caravel_http::Tls {
            roots: self.ca_bundle.clone().map_or(Roots::System, Roots::Only),
            identity: None,
            skip_verify: self.skip_verify,
        };
        let mut config = settings.config().or(Err(
            "unable to load root certificates: caBundle contains no valid PEM certificate",
        ))?;
        if self.front_proxy && self.ca_bundle.is_none() && !self.skip_verify {
            config = front_proxy.clone();
        } else if self.front_proxy {
            config.client_auth_cert_resolver = front_proxy.client_auth_cert_resolver.clone();
        }
        // A resumed TLS session skips certificate verification, so it would ignore a changed CA
        // bundle.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}
