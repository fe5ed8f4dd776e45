//! Builds the parts of a control-plane server from an open store: the API server, and the settings
//! and metrics of the controllers and the scheduler. Both the real server and the simulation tests
//! use this module.

use crate::admin::cluster::ClusterService;
use crate::authority;
use crate::config::ServerConfig;
use crate::control_loops::gathering::Gathering;
use crate::datastore::metrics::StoreMetrics;
use crate::quorum::join::JoinService;
use crate::quorum::join::issuer::ClusterIssuer;
use crate::quorum::join::refusals::Refusals;
use crate::start::bootstrap;
use anyhow::Result;
use caravel_apiserver::{AdmissionSettings, ApiServer, Config, Leader, LeaderLocation};
use caravel_auth::{Authority, TokenSpec, node_restriction};
use caravel_client::describe;
use caravel_controllers::settings::LoadBalancer;
use caravel_controllers::{ApiService, CONTROLLERS, Settings, Signer};
use caravel_exporter::Registry;
use caravel_exporter::warnings::Warning;
use caravel_net::Port;
use caravel_node_api::{CertificateFeed, LogSearch, NodeFeed, PolicyFeed};
use caravel_rpc::cluster::v1::ClusterConfig;
use caravel_store::Store;
use caravel_tunnel::Dialer;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A server whose parts are built, but not started yet.
pub(crate) struct Assembly {
    pub config: ServerConfig,
    pub api: Arc<ApiServer>,
    /// The cluster's CA and its keys for service account tokens.
    pub authority: Arc<Authority>,
    /// Collects metrics from the nodes, and serves the metrics API groups.
    pub gathering: Gathering,
    /// Streams Services, EndpointSlices and Nodes to the nodes.
    pub node_feed: Arc<NodeFeed>,
    /// The warnings about nodes whose certificate renewal was refused.
    pub refusals: Arc<Refusals>,
    /// The server's Prometheus metrics.
    pub registry: Registry,
    pub controller_settings: Settings,
    pub scheduler_metrics: Arc<caravel_scheduler::Metrics>,
}

impl Assembly {
    /// `dialer` connects to nodes. `admin_service` is the gRPC service for cluster administration.
    /// If it is `None`, the API server serves no gRPC at all.
    pub fn new(
        config: ServerConfig,
        store: &Store,
        authority: Arc<Authority>,
        dialer: Dialer,
        admin_service: Option<ClusterService>,
    ) -> Result<Self> {
        authority.set_issuer(&config.cluster.service_accounts())?;
        let gathering = Gathering::new(store.clone(), &config.metrics)?;
        let registry = Registry::new();
        let refusals = Arc::new(Refusals::default());
        let new_join_service = || join_service(&config, store, &authority, &refusals);
        warn_of_weak_ingress_selector(&config);
        let node_feed = Arc::new(NodeFeed::new(store.clone(), &registry)?);
        let api = ApiServer::new(Config {
            store: store.clone(),
            authority: authority.clone(),
            service_cidr: config.cluster.service_cidr.to_string(),
            node_ports: config.cluster.service_node_port_range.clone(),
            extra_routes: vec![
                node_feed.clone(),
                Arc::new(PolicyFeed::new(store.clone())),
                Arc::new(CertificateFeed::new(
                    store.clone(),
                    config.cluster.ingress_node_selector.clone(),
                )),
                Arc::new(LogSearch::new(dialer.clone())),
            ],
            dialer,
            components: config.components.clone(),
            grpc: admin_service
                .map(|admin| new_join_service().routes().add_service(admin.into_server())),
            metrics: registry.clone(),
            advertise: SocketAddr::new(config.advertise, config.listen.port()).to_string(),
            audit: config.audit_log.clone(),
            // The API groups that are computed on request and not stored: the metrics APIs.
            computed: gathering.apis(&config.cluster),
            admission: AdmissionSettings {
                api_port: Some(config.listen.port()),
                ..config.cluster.admission()
            },
            authentication: config.authentication.clone(),
            ui: crate::admin::ui::new(&config, store.clone(), &gathering),
            leader: Leader {
                locate: leader_locator(store.clone()),
                address: {
                    let store = store.clone();
                    Arc::new(move |id| crate::quorum::liveness::address(&store, id))
                },
                tls: authority::proxy_client(&authority)?,
            },
        })?;
        let mut settings = controller_settings(&config, store, &authority);
        settings.issuer = Some(Arc::new(ClusterIssuer {
            join: new_join_service(),
            api: api.clone(),
        }));
        settings.busy_pods = gathering.signals().busy_pods.clone();
        // Tell the controllers which API groups this server computes on request.
        for computed in gathering.apis(&config.cluster) {
            for version in computed.versions() {
                settings.metrics_apis.push((computed.group(), *version));
            }
        }
        let assembly = Self {
            config,
            api,
            authority,
            gathering,
            node_feed,
            refusals,
            registry,
            controller_settings: settings,
            scheduler_metrics: Arc::default(),
        };
        assembly.register_metrics()?;
        Ok(assembly)
    }

    fn register_metrics(&self) -> Result<()> {
        let registry = &self.registry;
        let controllers = &self.controller_settings;
        registry.register(StoreMetrics(self.api.store().clone()))?;
        registry.register(self.config.components.clone())?;
        registry.register(self.scheduler_metrics.families.clone())?;
        registry.register(controllers.metrics.families.clone())?;
        controllers.queues.register(registry)?;
        for controller in CONTROLLERS {
            // Looking up a work queue's metrics creates them. Do so now, so that a follower, which
            // runs no controllers, exports them too.
            drop(controllers.queues.of(controller.name));
        }
        Ok(())
    }
}

/// Runs `step`, which creates built-in objects, and retries it after every temporary error. A
/// leader change must not make the server's start fail.
pub(crate) async fn retry_temporary<F: Future<Output = Result<()>>>(
    step: impl Fn() -> F,
) -> Result<()> {
    loop {
        match step().await {
            Err(error) if bootstrap::is_temporary(&error) => {
                tracing::warn!(
                    "some built-in objects are not created yet: {}",
                    describe(&error)
                );
            }
            result => return result,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn warn_of_weak_ingress_selector(config: &ServerConfig) {
    let selector = &config.cluster.ingress_node_selector;
    if !selector.is_empty() && node_restriction::can_match_itself(selector) {
        Warning::notice(
            "any node can give itself labels that match ingress-node-selector, and then gets the TLS keys of all Ingresses",
            "require a label under node-role.kubernetes.io/ or node-restriction.kubernetes.io/",
        )
        .until_restart();
    }
}

/// Builds the gRPC service through which nodes and servers join the cluster.
fn join_service(
    config: &ServerConfig,
    store: &Store,
    authority: &Arc<Authority>,
    refusals: &Arc<Refusals>,
) -> JoinService {
    let mut names = config.tls_sans.clone();
    if let Some(address) = config.cluster.api_address {
        names.push(address.to_string());
    }
    JoinService {
        refusals: refusals.clone(),
        secrets: crate::quorum::join::secrets::configured(config),
        attempts: Default::default(),
        store: store.clone(),
        authority: authority.clone(),
        cluster: ClusterConfig {
            cluster_cidr: config.cluster.cluster_cidr.to_string(),
            service_cidr: config.cluster.service_cidr.to_string(),
            dns_ip: config.dns_ip().to_string(),
            domain: config.cluster.cluster_domain.clone(),
            // Each join response fills in the current servers.
            servers: Vec::new(),
            authoritative: false,
            network: None,
        },
        settings: config.settings.running.clone(),
        names,
        api_address: config.cluster.api_address,
    }
}

/// Returns a function that locates the current leader's API address among the cluster's members.
fn leader_locator(store: Store) -> Arc<dyn Fn() -> LeaderLocation + Send + Sync> {
    Arc::new(move || {
        let is_leader = store.leadership().borrow().is_some();
        if is_leader {
            return LeaderLocation::Here;
        }
        let own = store.identity().node;
        let other = store.members().leader().filter(|leader| leader.id != own);
        let address = other.and_then(|leader| crate::quorum::liveness::address(&store, leader.id));
        address.map_or(LeaderLocation::Nobody, LeaderLocation::At)
    })
}

fn controller_settings(
    config: &ServerConfig,
    store: &Store,
    authority: &Arc<Authority>,
) -> Settings {
    let defaults = Settings::default();
    let (store, authority) = (store.clone(), authority.clone());
    let sign = move |spec: &TokenSpec| {
        let now = caravel_api::time::now().as_second();
        let issued = authority
            .tokens()
            .issue(spec, u64::try_from(now).unwrap_or_default());
        let issued = issued.inspect_err(|error| tracing::error!(%error, "sign a token"));
        issued.ok().map(|issued| issued.token)
    };
    Settings {
        signer: Some(Signer(Arc::new(sign))),
        cluster_cidr: config.cluster.cluster_cidr,
        service_cidr: config.cluster.service_cidr,
        cluster_domain: config.cluster.cluster_domain.clone(),
        api_address: config.cluster.api_address,
        acme: config.acme.is_some(),
        api: Some(ApiService {
            ip: config.kubernetes_ip(),
            servers: Arc::new(move || crate::quorum::liveness::servers(&store)),
        }),
        node_grace_seconds: config
            .cluster
            .admission()
            .node_grace_seconds
            .unwrap_or(defaults.node_grace_seconds),
        terminated_pod_threshold: config.cluster.terminated_pod_gc_threshold,
        ingress: config.cluster.is_enabled(crate::config::Component::Ingress),
        local_storage: config
            .cluster
            .is_enabled(crate::config::Component::LocalStorage),
        ingress_nodes: config.cluster.ingress_node_selector.clone(),
        load_balancer: config.cluster.load_balancer().map(|pools| LoadBalancer {
            pools: pools.to_vec(),
            api_address: config.cluster.api_address,
            // No LoadBalancer Service may take these ports of a node. They are reserved even while
            // nothing listens on them, because a program that restarts must find its port free.
            reserved_ports: vec![
                (Port::tcp(22), "SSH"),
                (Port::tcp(config.listen.port()), "the API server"),
                (Port::tcp(config.peer_port), "Raft"),
                (Port::tcp(10250), "the kubelet API"),
                (Port::udp(8472), "VXLAN"),
            ],
            node_ports: config.cluster.service_node_port_range.clone(),
        }),
        ..defaults
    }
}
