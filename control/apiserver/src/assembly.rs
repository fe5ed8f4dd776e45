//! Puts an API server together, and the ways in: a socket, a call, and the verbs for this process.

use crate::admission::dynamic;
use crate::admission::service_range::ServiceRange;
use crate::aggregation::availability;
use crate::aggregation::computed::Groups;
use crate::authentication::issuers::Authentication;
use crate::authentication::refresh;
use crate::authentication::settings::AuthenticationError;
use crate::config::{Config, ConfigError};
use crate::connection::body::Body;
use crate::connection::outbox::Outbox;
use crate::connection::streams::Streams;
use crate::endpoints::pages::Pages;
use crate::filters::audit;
use crate::filters::flow::Flow;
use crate::grpc;
use crate::internal::Internal;
use crate::listener;
use crate::request::offload;
use crate::server::ApiServer;
use caravel_auth::{Authenticator, Authorizer, UserInfo};
use caravel_exporter::RequestMetrics;
use caravel_schema::Schema;
use caravel_store::Epoch;
use futures::future::BoxFuture;
use http::{Request, Response};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

impl ApiServer {
    /// Puts a server together; nothing is served yet.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn new(config: Config) -> Result<Arc<Self>, ConfigError> {
        let services = (config.service_cidr.parse::<caravel_net::Cidrs>())
            .and_then(|all| {
                all.iter()
                    .try_fold(all, |all, it| ServiceRange::new(it).map(|_| all))
            })
            .map_err(|why| ConfigError::ServiceCidr(config.service_cidr.clone(), why))?;
        let audit = match &config.audit {
            None => None,
            Some(wanted) => {
                let (log, writer) =
                    audit::open(wanted, &config.metrics, |cause| ConfigError::Audit {
                        path: wanted.path.clone(),
                        cause,
                    })?;
                audit::spawn::writer(writer).map_err(ConfigError::Thread)?;
                Some(log)
            }
        };
        Ok(Arc::new(Self {
            audit,
            computed: Groups::new(config.computed),
            leader: config.leader,
            ui: config.ui,
            admission: config.admission,
            dynamic: Default::default(),
            dynamic_metrics: dynamic::metrics::Metrics::new(&config.metrics)?,
            backends: Default::default(),
            connections: Default::default(),
            quota_batches: Default::default(),
            turns: Default::default(),
            authenticator: Authenticator::new(config.authority.clone())?,
            authentication: Authentication::new(
                config.authentication,
                config.authority.tokens().default_audiences(),
            )
            .map_err(AuthenticationError::Invalid)?,
            machine_requests: Default::default(),
            sign_in: Default::default(),
            authorizer: Authorizer,
            schema: Schema::get(),
            services,
            node_ports: config.node_ports,
            extra_routes: crate::endpoints::extra::Routes::new(config.extra_routes),
            dialer: config.dialer,
            components: config.components,
            grpc: config.grpc.map(grpc::with_own).transpose()?,
            metrics: RequestMetrics::new(&config.metrics)?,
            series: crate::metrics::Series::new(&config.metrics)?,
            flow: Flow::new(&config.metrics)?,
            registry: config.metrics,
            documents: Default::default(),
            wrong_clocks: Default::default(),
            pages: Pages::default(),
            coalescer: crate::connection::coalescer::Coalescer::default(),
            inbox: Default::default(),
            decoding: Default::default(),
            outbox: Outbox::new(),
            streams: Streams::new(caravel_host::cores()),
            write_queue: Default::default(),
            datastore_quota: Default::default(),
            advertise: config.advertise,
            authority: config.authority,
            store: config.store,
            ending: CancellationToken::new(),
        }))
    }

    /// Serves until `shutdown`; watches end at once, other requests get a moment to finish.
    ///
    /// # Errors
    /// The thread for Leases cannot be started, or the pacer or the audit log writer has ended.
    pub async fn serve(
        self: &Arc<Self>,
        listener: TcpListener,
        tls: Arc<rustls::ServerConfig>,
        shutdown: CancellationToken,
    ) -> std::io::Result<()> {
        listener::serve(self.clone(), listener, tls, shutdown).await
    }

    /// Ends responses that are not read, and expires cached state. Never returns.
    pub async fn run_housekeeping(self: Arc<Self>) {
        listener::sweep(self).await;
    }

    /// Checks the availability of aggregated APIs. Never returns.
    pub fn check_api_services(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { availability::follow(&self).await })
    }

    /// Refreshes the OIDC providers' keys and the authentication config. It returns if there are neither.
    pub fn refresh_oidc(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { refresh::run(&self).await })
    }

    /// Runs one request through the whole stack. Never fails: what goes wrong is a Status.
    ///
    /// Boxed, so that whoever calls it need not know what is inside: the compiler gives up on futures nested this deep.
    pub fn handle<'a>(
        self: &'a Arc<Self>,
        request: Request<Body>,
    ) -> BoxFuture<'a, Response<Body>> {
        Box::pin(offload::scope(crate::filters::stack::handle(self, request)))
    }

    /// The verbs for callers in this process.
    #[must_use]
    pub fn internal(self: &Arc<Self>, user: UserInfo, epoch: Option<Epoch>) -> Internal {
        Internal::new(self.clone(), user, epoch)
    }
}
