//! What an API server is made of. `assembly` puts it together.

use crate::admission::dynamic::{configuration, metrics};
use crate::admission::settings::AdmissionSettings;
use crate::aggregation::Backends;
use crate::aggregation::computed::Groups;
use crate::aggregation::leader::Leader;
use crate::authentication::issuers::Authentication;
use crate::authentication::limit::Limits;
use crate::authentication::revocation::OpenRequests;
use crate::connection::inbox::Inbox;
use crate::connection::keyed::Keyed;
use crate::connection::outbox::Outbox;
use crate::connection::streams::Streams;
use crate::datastore_quota::DatastoreQuota;
use crate::endpoints::documents::Documents;
use crate::endpoints::pages::Pages;
use crate::filters::audit;
use crate::filters::flow::Flow;
use crate::outbound::pool::Pool;
use crate::request::decoding::DecodingBudgets;
use crate::request::write_queue::WriteQueue;
use crate::resource_quota::QuotaBatches;
use caravel_auth::{Authenticator, Authority, Authorizer};
use caravel_exporter::{Registry, RequestMetrics};
use caravel_schema::Schema;
use caravel_store::Store;
use caravel_tunnel::Dialer;
use std::ops::RangeInclusive;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The API server.
pub struct ApiServer {
    pub(crate) store: Store,
    pub(crate) authority: Arc<Authority>,
    pub(crate) authenticator: Authenticator,
    pub(crate) authentication: Authentication,
    pub(crate) machine_requests: OpenRequests,
    pub(crate) sign_in: Limits,
    pub(crate) authorizer: Authorizer,
    pub(crate) schema: &'static Schema,
    pub(crate) services: caravel_net::Cidrs,
    pub(crate) node_ports: RangeInclusive<u16>,
    pub(crate) extra_routes: crate::endpoints::extra::Routes,
    pub(crate) dialer: Dialer,
    pub(crate) components: caravel_supervisor::Statuses,
    pub(crate) grpc: Option<tonic::service::Routes>,
    pub(crate) registry: Registry,
    pub(crate) metrics: RequestMetrics,
    pub(crate) series: crate::metrics::Series,
    pub(crate) flow: Flow,
    pub(crate) wrong_clocks: crate::connection::wrong_clocks::WrongClocks,
    pub(crate) pages: Pages,
    pub(crate) coalescer: crate::connection::coalescer::Coalescer,
    pub(crate) documents: Documents,
    pub(crate) inbox: Inbox,
    pub(crate) decoding: DecodingBudgets,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) streams: Streams,
    pub(crate) advertise: String,
    pub(crate) audit: Option<audit::Log>,
    pub(crate) computed: Groups,
    pub(crate) leader: Leader,
    pub(crate) ui: crate::endpoints::ui::Ui,
    pub(crate) admission: AdmissionSettings,
    pub(crate) dynamic: configuration::Cache,
    pub(crate) dynamic_metrics: metrics::Metrics,
    pub(crate) backends: Backends,
    pub(crate) connections: Pool,
    pub(crate) quota_batches: QuotaBatches,
    /// Writers that had a conflict, such as on a disruption budget, take turns here, by namespace.
    pub(crate) turns: Keyed<String, tokio::sync::Mutex<()>>,
    pub(crate) write_queue: WriteQueue,
    pub datastore_quota: DatastoreQuota,
    pub(crate) ending: CancellationToken,
}

impl ApiServer {
    /// Ends answers that are not taken. Snapshots kept for the next page of a list go first where there is no room.
    pub(crate) fn sweep(&self) -> usize {
        self.pages.expire();
        self.dialer.sweep();
        self.machine_requests.sweep(&self.store.snapshot());
        while self.outbox.is_over(self.store.superseded()) && self.pages.forget_oldest() {}
        self.outbox.sweep(self.store.superseded())
    }

    /// SHA-256 of the cluster's CA certificate, in hex: what a join token pins.
    #[must_use]
    pub fn ca_hash(&self) -> String {
        self.authority.ca_hash()
    }

    /// Every connection from this server to a node is made by it.
    #[must_use]
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// The store behind this server.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }
}
