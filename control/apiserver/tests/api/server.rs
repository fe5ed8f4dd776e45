//! Test helpers that build an API server with an in-memory store.

use caravel_apiserver::{ApiServer, AuditLog, Config, Leader, LeaderLocation};
use caravel_auth::{Authority, authority::DEFAULT_ISSUER, tls};
use caravel_exporter::Registry;
use caravel_store::{Store, StoreConfig};
use rustls::RootCertStore;
use std::sync::Arc;

pub async fn server(authority: Arc<Authority>, audit: Option<AuditLog>) -> Arc<ApiServer> {
    let mut config = StoreConfig::memory();
    // The watch history (`rings`) normally keeps the events of the last `burst`, even beyond its
    // size limit. With no such period, tests can measure how many old objects stay in memory only
    // because of slow clients.
    config.rings.burst = std::time::Duration::ZERO;
    server_on_store(Store::open(config).await.unwrap(), authority, audit)
}

/// An API server on the given store. Several servers on one store behave like replicas that have
/// all applied the same writes.
pub fn server_on_store(
    store: Store,
    authority: Arc<Authority>,
    audit: Option<AuditLog>,
) -> Arc<ApiServer> {
    ApiServer::new(config(store, authority, audit)).unwrap()
}

pub fn config(store: Store, authority: Arc<Authority>, audit: Option<AuditLog>) -> Config {
    let kubelet_tls = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let kubelet_tls = Arc::new(kubelet_tls);
    Config {
        store,
        authority,
        service_cidr: "10.43.0.0/16".into(),
        node_ports: 30000..=32767,
        extra_routes: Vec::new(),
        dialer: caravel_tunnel::Dialer::new(kubelet_tls.clone()),
        components: Default::default(),
        grpc: None,
        metrics: Registry::new(),
        advertise: "192.0.2.1:6443".into(),
        audit,
        computed: Vec::new(),
        admission: Default::default(),
        authentication: Default::default(),
        ui: Default::default(),
        leader: Leader {
            locate: Arc::new(|| LeaderLocation::Here),
            address: Arc::new(|_| None),
            tls: kubelet_tls,
        },
    }
}

/// Creates the cluster's CA and signing keys.
pub fn authority() -> Arc<Authority> {
    Arc::new(Authority::create(DEFAULT_ISSUER).unwrap())
}
