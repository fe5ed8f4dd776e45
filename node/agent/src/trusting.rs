//! TLS to a pod's own port, for HTTPS probes and hooks, which check no certificate (as the kubelet's do).
//!
//! For nothing else: who speaks to the API server checks.

use std::sync::{Arc, LazyLock};

use caravel_auth::unverified::Anybody;
use rustls::ClientConfig;
use tokio_rustls::TlsConnector;

static CONFIG: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = Arc::new(Anybody(provider.clone()));
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports the default protocol versions");
    Arc::new(
        config
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth(),
    )
});

pub(crate) fn connector() -> TlsConnector {
    TlsConnector::from(CONFIG.clone())
}
