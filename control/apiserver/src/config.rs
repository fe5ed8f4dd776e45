//! The configuration of an API server, and its errors.

use crate::admission::settings::AdmissionSettings;
use crate::aggregation::computed::ComputedApi;
use crate::aggregation::leader::Leader;
use crate::authentication::settings::{AuthenticationError, AuthenticationSettings};
use crate::filters::audit::AuditLog;
use caravel_auth::Authority;
use caravel_exporter::{MetricsError, Registry};
use caravel_store::Store;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

/// What the server is built from.
pub struct Config {
    /// The shared state.
    pub store: Store,
    /// The cluster's CA and signing key.
    pub authority: Arc<Authority>,
    /// Cluster IPs are taken from this network (`10.43.0.0/16`).
    pub service_cidr: String,
    /// Node ports are taken from this range.
    pub node_ports: RangeInclusive<u16>,
    /// The endpoints that other crates add.
    pub extra_routes: Vec<Arc<dyn crate::endpoints::extra::Handler>>,
    /// Connects to nodes, as the API server.
    pub dialer: caravel_tunnel::Dialer,
    /// The components that `/healthz` checks.
    pub components: caravel_supervisor::Statuses,
    /// Requests of content type `application/grpc` go here.
    pub grpc: Option<tonic::service::Routes>,
    /// Where metrics are kept.
    pub metrics: Registry,
    /// `host:port` under which clients reach this server, for `/api`.
    pub advertise: String,
    /// Where each request is recorded; nowhere by default.
    pub audit: Option<AuditLog>,
    /// Groups whose objects are worked out on request.
    pub computed: Vec<Arc<dyn ComputedApi>>,
    /// Who answers for those.
    pub leader: Leader,
    pub admission: AdmissionSettings,
    pub authentication: AuthenticationSettings,
    pub ui: crate::endpoints::ui::Ui,
}

/// Why a configuration cannot work.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A bad service network.
    #[error("service CIDR {0:?}: {1}")]
    ServiceCidr(String, String),
    /// Client-certificate verification could not be set up.
    #[error("set up authentication: {0}")]
    Tls(#[from] caravel_auth::tls::TlsError),
    #[error(transparent)]
    Authentication(#[from] AuthenticationError),
    /// A metric was registered twice.
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    /// The descriptors of the gRPC services are inconsistent.
    #[error("describe the gRPC services: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// The audit log cannot be written.
    #[error(
        "open the audit log {}: {cause}. Its directory must be there and writable for the server", path.display()
    )]
    Audit {
        path: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    /// The thread that writes it could not be started.
    #[error("start the audit log's writer: {0}")]
    Thread(#[source] std::io::Error),
}
