//! The outgoing HTTP client, for registries, S3, OIDC providers, webhooks and Prometheus. See docs/operate/cluster.md.
//!
//! For such requests, this crate alone verifies certificates, selects proxies and retries, by the
//! rules of Go's standard library. Connections among the cluster's own machines do not use this
//! crate: they trust only the cluster's CA, and never use a proxy. [`probe`] is a separate client
//! for a node's own pods.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod connect;
pub mod probe;
mod proxy;
mod redirect;
mod retry;
pub mod tls;

use std::time::Duration;

pub use connect::{Route, Stream, connect, connect_directly, proxy_or_direct};
pub use proxy::{Proxies, VARIABLES as PROXY_VARIABLES, is_supported as is_supported_proxy};
pub use retry::{Retry, is_transient, retry_after, send};
pub use tls::{Roots, Tls, TlsError};

/// The timeout for name resolution, TCP and TLS together. A single unresponsive nameserver already
/// adds 5 s.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest wait for a response's head, or for the next bytes of its body.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A client with the program's TLS, proxy and timeout rules. No limit applies to a whole transfer
/// unless the caller sets one. The client stops at a redirect that would leak credentials to
/// another origin; [`send`] follows such a redirect, but without the credentials.
///
/// # Errors
/// A CA bundle or client certificate that cannot be used.
pub fn client(tls: &Tls) -> Result<reqwest::ClientBuilder, TlsError> {
    let proxy = reqwest::Proxy::custom(|url| Proxies::of_process().select(url).cloned());
    Ok(reqwest::Client::builder()
        .user_agent("caravel")
        .tls_backend_preconfigured(tls.config()?)
        .proxy(proxy)
        .redirect(redirect::policy())
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(STALL_TIMEOUT))
}

/// Whether a TLS handshake failed because the server does not speak TLS.
pub fn is_plaintext_response(error: &reqwest::Error) -> bool {
    caravel_tls::tls_cause(error) == Some(&rustls::InvalidMessage::InvalidContentType.into())
}

/// Formats an error followed by its causes, each once. Call `reqwest::Error::without_url` first if
/// the URL may hold a secret.
pub fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
