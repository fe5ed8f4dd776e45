//! Builds an API server from a [`Config`]: first the state that its layers share, and then the
//! router and the request filters in front of it.

use crate::admission::dynamic::{self, Dynamic};
use crate::admission::network::service_range::ServiceRange;
use crate::admission::{self, PluginInputs};
use crate::authentication::issuers::OidcAuthenticator;
use crate::authentication::settings::AuthenticationError;
use crate::authentication::sign_in::SignIn;
use crate::connection::inbox::Inbox;
use crate::connection::outbox::Outbox;
use crate::connection::streams::Streams;
use crate::conversion::Converter;
use crate::endpoints::discovery::Discovery;
use crate::endpoints::health::HealthChecks;
use crate::endpoints::reports::Reporter;
use crate::endpoints::reviews::Reviews;
use crate::endpoints::router::Router;
use crate::endpoints::tunnel::Tunnels;
use crate::endpoints::upgrade::Upgrades;
use crate::endpoints::verbs::read::Reader;
use crate::endpoints::verbs::watch::Watches;
use crate::endpoints::{self, extra};
use crate::filters::audit;
use crate::filters::authentication::{Authenticators, register_certificate_expiration};
use crate::filters::flow::FlowControl;
use crate::filters::limits::Limits;
use crate::filters::stack::Stack;
use crate::forwarding::aggregation::availability::Checker;
use crate::forwarding::aggregation::computed::Groups;
use crate::forwarding::aggregation::{self, Aggregator};
use crate::metrics::Metrics;
use crate::outbound::Outbound;
use crate::outbound::nodes::Nodes;
use crate::server::ApiServer;
use crate::server::config::{Config, ConfigError};
use crate::transport::grpc::{self, Grpc};
use crate::transport::housekeeping::Housekeeping;
use crate::transport::internal::Loopback;
use crate::write::Pipeline;
use caravel_auth::Authenticator;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The state that several layers share.
struct Shared {
    /// Finds nodes and connects to them.
    nodes: Nodes,
    /// Makes the server's outgoing requests, such as calls to webhooks.
    outbound: Arc<Outbound>,
    /// The write path, from admission to the commit.
    pipeline: Arc<Pipeline>,
    aggregator: Arc<Aggregator>,
    authenticator: Arc<Authenticator>,
    oidc: Arc<OidcAuthenticator>,
    metrics: Arc<Metrics>,
    /// Limits the memory of request bodies.
    inbox: Arc<Inbox>,
    /// Limits the memory of responses that clients have not read yet.
    outbox: Arc<Outbox>,
    /// Limits the number of long-running requests, such as watches.
    streams: Arc<Streams>,
    shutting_down: CancellationToken,
}

impl ApiServer {
    /// Builds a server. It serves nothing until `serve` is called.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn new(mut config: Config) -> Result<Arc<Self>, ConfigError> {
        let shared = build_shared(&mut config)?;
        let stack = Arc::new(build_stack(&config, &shared)?);
        let add_standard_services =
            |routes| grpc::with_standard_services(routes, stack.router.health.clone());
        Ok(Arc::new(Self {
            grpc: Grpc {
                routes: config.grpc.map(add_standard_services).transpose()?,
                stack: stack.clone(),
                inbox: shared.inbox,
                streams: shared.streams,
            },
            datastore_quota: shared.pipeline.datastore_quota.clone(),
            // The parts of the server that its in-process clients use.
            loopback: Arc::new(Loopback {
                pipeline: shared.pipeline,
                stack: stack.clone(),
                nodes: shared.nodes,
                aggregator: shared.aggregator,
            }),
            housekeeping: Housekeeping {
                store: config.store,
                pagination_snapshots: stack.router.reader.pagination_snapshots.clone(),
                dialer: config.dialer,
                machine_requests: stack.authenticators.machine_requests.clone(),
                outbox: shared.outbox,
                // The clients that have rejected this server's certificate as expired.
                wrong_clocks: Arc::default(),
            },
            availability: stack.router.availability.clone(),
            authority: config.authority,
            shutting_down: shared.shutting_down,
            stack,
        }))
    }
}

/// Builds the shared state. It moves the authentication settings out of `config`.
fn build_shared(config: &mut Config) -> Result<Shared, ConfigError> {
    let oidc = OidcAuthenticator::new(
        std::mem::take(&mut config.authentication),
        config.authority.tokens().default_audiences(),
    )
    .map_err(AuthenticationError::Invalid)?;
    let nodes = Nodes {
        store: config.store.clone(),
        dialer: config.dialer.clone(),
        cluster_cidr: config.admission.cluster_cidr,
    };
    let outbound = Arc::new(Outbound {
        store: config.store.clone(),
        nodes: nodes.clone(),
        authority: config.authority.clone(),
        front_proxy_tls: config.leader.tls.clone(),
        connections: Default::default(),
    });
    Ok(Shared {
        pipeline: Arc::new(build_pipeline(config, &outbound)?),
        nodes,
        outbound,
        aggregator: Arc::new(Aggregator {
            store: config.store.clone(),
            // The API groups that are computed for each request, such as metrics.
            computed: Groups::new(config.computed.clone(), config.leader.clone()),
            backends: Default::default(),
        }),
        authenticator: Arc::new(Authenticator::new(config.authority.clone())?),
        oidc: Arc::new(oidc),
        metrics: Arc::new(Metrics::new(config.store.clone(), &config.metrics)?),
        inbox: Arc::default(),
        outbox: Outbox::new(),
        streams: Arc::new(Streams::new(caravel_host::cores())),
        shutting_down: CancellationToken::new(),
    })
}

/// Parses the Service CIDRs, and checks that each has an allowed size.
fn parse_service_cidrs(text: &str) -> Result<caravel_net::Cidrs, String> {
    let cidrs = text
        .parse::<caravel_net::Cidrs>()
        .map_err(|error| error.to_string())?;
    for cidr in cidrs.iter() {
        ServiceRange::new(cidr)?;
    }
    Ok(cidrs)
}

fn build_pipeline(config: &Config, outbound: &Arc<Outbound>) -> Result<Pipeline, ConfigError> {
    let store = &config.store;
    let services = parse_service_cidrs(&config.service_cidr)
        .map_err(|why| ConfigError::ServiceCidr(config.service_cidr.clone(), why))?;
    let converter = Arc::new(Converter::new(
        store.clone(),
        outbound.clone(),
        &config.metrics,
    )?);
    Ok(Pipeline {
        store: store.clone(),
        plugins: PluginInputs {
            store: store.clone(),
            settings: config.admission,
            services,
            node_ports: config.node_ports.clone(),
            metrics: admission::metrics::Metrics::new(&config.metrics)?,
        },
        // Admission webhooks and policies.
        dynamic: Arc::new(Dynamic {
            store: store.clone(),
            outbound: outbound.clone(),
            converter: converter.clone(),
            configuration: Default::default(),
            metrics: dynamic::metrics::Metrics::new(&config.metrics)?,
        }),
        converter,
        // Limits the memory for decoding objects.
        decoding: Arc::default(),
        datastore_quota: Arc::default(),
        quota_batches: Default::default(),
        write_queue: Default::default(),
        namespace_locks: Default::default(),
    })
}

fn build_router(config: &Config, shared: &Shared) -> Result<Router, ConfigError> {
    let Config {
        store,
        authority,
        leader,
        ..
    } = config;
    let Shared {
        nodes,
        pipeline,
        aggregator,
        outbox,
        shutting_down,
        ..
    } = shared;
    Ok(Router {
        store: store.clone(),
        reader: Reader {
            store: store.clone(),
            converter: pipeline.converter.clone(),
            pagination_snapshots: Arc::default(),
        },
        watches: Watches {
            store: store.clone(),
            converter: pipeline.converter.clone(),
            // Under load, delays busy watches briefly, so that one write carries several events.
            coalescer: Default::default(),
            metrics: shared.metrics.requests.clone(),
            shutting_down: shutting_down.clone(),
        },
        pipeline: pipeline.clone(),
        dynamic: pipeline.dynamic.clone(),
        nodes: nodes.clone(),
        aggregator: aggregator.clone(),
        availability: Arc::new(Checker {
            aggregator: aggregator.clone(),
            outbound: shared.outbound.clone(),
            pipeline: pipeline.clone(),
            outages: aggregation::metrics::register_outages(&config.metrics)?,
        }),
        outbound: shared.outbound.clone(),
        discovery: Discovery {
            store: store.clone(),
            aggregator: aggregator.clone(),
            documents: Default::default(),
            advertise: config.advertise.clone(),
        },
        health: Arc::new(HealthChecks::new(
            store.clone(),
            config.components.clone(),
            shutting_down.clone(),
        )),
        metric_sources: endpoints::metrics::Sources {
            registry: config.metrics.clone(),
            store: store.clone(),
            inbox: shared.inbox.clone(),
            outbox: outbox.clone(),
        },
        reporter: Reporter {
            store: store.clone(),
            leader: leader.clone(),
            reports: config.ui.reports.clone(),
        },
        reviews: Reviews {
            store: store.clone(),
            authority: authority.clone(),
            authenticator: shared.authenticator.clone(),
            oidc: shared.oidc.clone(),
        },
        tunnels: Tunnels {
            store: store.clone(),
            nodes: nodes.clone(),
            authority: authority.clone(),
            shutting_down: shutting_down.clone(),
        },
        upgrades: Upgrades {
            store: store.clone(),
            nodes: nodes.clone(),
            leader: leader.clone(),
        },
        extra_routes: extra::Routes::new(
            config.extra_routes.clone(),
            store.clone(),
            outbox.clone(),
            shutting_down.clone(),
        ),
        authority: authority.clone(),
        leader: leader.clone(),
        outbox: outbox.clone(),
        metrics: shared.metrics.clone(),
    })
}

/// Builds the stack of request filters, with the router behind them.
fn build_stack(config: &Config, shared: &Shared) -> Result<Stack, ConfigError> {
    let store = &config.store;
    let audit = match &config.audit {
        None => None,
        Some(settings) => {
            let (log, writer) =
                audit::open(settings, &config.metrics, |cause| ConfigError::Audit {
                    path: settings.path.clone(),
                    cause,
                })?;
            audit::spawn::writer(writer).map_err(ConfigError::Thread)?;
            Some(log)
        }
    };
    Ok(Stack {
        store: store.clone(),
        ui: config.ui.clone(),
        audit,
        sign_in: SignIn {
            authentication: shared.oidc.clone(),
            outbound: shared.outbound.clone(),
            limits: Default::default(),
        },
        authenticators: Authenticators {
            store: store.clone(),
            authenticator: shared.authenticator.clone(),
            oidc: shared.oidc.clone(),
            machine_requests: Arc::default(),
            certificate_expiration: register_certificate_expiration(&config.metrics)?,
        },
        limits: Limits {
            store: store.clone(),
            outbox: shared.outbox.clone(),
            streams: shared.streams.clone(),
            inbox: shared.inbox.clone(),
            decoding: shared.pipeline.decoding.clone(),
            flow_control: FlowControl::new(&config.metrics)?,
            metrics: shared.metrics.clone(),
        },
        metrics: shared.metrics.clone(),
        router: build_router(config, shared)?,
    })
}
