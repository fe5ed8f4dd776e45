//! The configuration of an API server, and its errors.

use crate::admission::settings::AdmissionSettings;
use crate::authentication::settings::{AuthenticationError, AuthenticationSettings};
use crate::filters::audit::AuditLog;
use crate::forwarding::aggregation::computed::ComputedApi;
use crate::forwarding::aggregation::leader::Leader;
use caravel_auth::Authority;
use caravel_exporter::{MetricsError, Registry};
use caravel_store::Store;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

/// The inputs from which an API server is built.
pub struct Config {
    /// The cluster's datastore.
    pub store: Store,
    /// The cluster's CA and signing key.
    pub authority: Arc<Authority>,
    /// The range of cluster IPs, such as `10.43.0.0/16`.
    pub service_cidr: String,
    /// The range of node ports.
    pub node_ports: RangeInclusive<u16>,
    /// The endpoints that other crates add.
    pub extra_routes: Vec<Arc<dyn crate::endpoints::extra::Handler>>,
    /// Opens connections to nodes, with the API server's client certificate.
    pub dialer: caravel_tunnel::Dialer,
    /// The status of the daemon's supervised loops, such as the scheduler, which `/healthz` checks.
    pub components: caravel_supervisor::Statuses,
    /// The gRPC services, which handle the requests of content type `application/grpc`.
    pub grpc: Option<tonic::service::Routes>,
    /// The registry of the server's metrics.
    pub metrics: Registry,
    /// The `host:port` at which clients reach this server, which the discovery endpoint `/api`
    /// reports.
    pub advertise: String,
    /// The audit log's settings. Without them no audit log is written.
    pub audit: Option<AuditLog>,
    /// The API groups whose objects are computed for each request instead of being stored, such as
    /// metrics.
    pub computed: Vec<Arc<dyn ComputedApi>>,
    /// Locates the leader among the cluster's servers. The leader serves the groups in `computed`.
    pub leader: Leader,
    pub admission: AdmissionSettings,
    pub authentication: AuthenticationSettings,
    /// The web UI's files, and the source of its reports.
    pub ui: crate::endpoints::ui::Ui,
}

/// An error in the configuration of an API server.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The service CIDR is invalid. The fields are its text and the reason.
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
    /// The audit log's writer thread could not be started.
    #[error("start the audit log's writer: {0}")]
    Thread(#[source] std::io::Error),
}
