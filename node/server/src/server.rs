//! Builds the node's HTTPS server (the kubelet API) from its settings and data sources, and
//! provides its *components*: the named tasks that the daemon supervises. A `finite` component may
//! return without being restarted. The health of an `auxiliary` component does not affect the
//! node's readiness.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use caravel_exporter::{MetricsError, Registry};
use caravel_image_peers::ImagePeers;
use caravel_logs::KeptLogs;
use caravel_node_state::api::Api;
use caravel_node_state::events::Events;
use caravel_node_state::machine::MachineInfo;
use caravel_node_state::metrics::METRICS;
use caravel_node_state::pods::Pods;
use caravel_runtime::Runtime;
use caravel_supervisor::{Component, Statuses};
use caravel_volumes::{Mounter, shared};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use k8s_openapi::api::core::v1::Service;
use kube::runtime::reflector::Store;

use crate::auth::identity::Caller;
use crate::connection::listener;
use crate::connection::pool::Slot;
use crate::connection::tls::Certificates;
use crate::endpoints::health::HealthChecks;
use crate::endpoints::introspection::Introspection;
use crate::endpoints::log_search::LogSearch;
use crate::endpoints::{running, volume_jobs, volumes};
use crate::message::Body;
use crate::routes;
use crate::scraping::load::LoadWatcher;
use crate::scraping::recorder::Recorder;
use crate::scraping::scraper::Scraper;
use crate::state::{NodePaths, State};

/// The part of the node's configuration that the server uses.
pub struct Settings {
    pub node: String,
    pub paths: NodePaths,
    pub introspection: Introspection,
    /// When the node's certificates expire, in Unix seconds.
    pub client_certificate_expiry: Option<i64>,
    pub serving_certificate_expiry: Option<i64>,
}

/// The parts of the node that the server reads.
pub struct Sources {
    /// The client for TokenReviews and SubjectAccessReviews.
    pub api: Api,
    pub pods: Pods,
    pub runtime: Arc<dyn Runtime>,
    pub machine: Arc<dyn MachineInfo>,
    pub mounter: Arc<dyn Mounter>,
    pub image_peers: Option<Arc<ImagePeers>>,
    pub kept_logs: Arc<KeptLogs>,
    /// The health of the daemon's components.
    pub statuses: Statuses,
}

/// The kubelet API of one node. It is cheap to clone.
#[derive(Clone)]
pub struct Server(Arc<State>);

impl Server {
    /// Creates the server, without opening a socket or starting a task.
    ///
    /// # Errors
    /// A metric cannot be registered.
    pub fn new(settings: Settings, sources: Sources) -> Result<Self, MetricsError> {
        Ok(Self(Arc::new(State {
            metrics: registry(&settings, &sources.pods, &sources.statuses)?,
            recorder: Arc::new(Recorder::new(&settings.node, &settings.paths.run)),
            node: settings.node,
            paths: settings.paths,
            introspection: settings.introspection,
            pods: sources.pods,
            runtime: sources.runtime,
            machine: sources.machine,
            mounter: sources.mounter,
            access: Arc::new(sources.api),
            health: HealthChecks::new(sources.statuses),
            image_peers: sources.image_peers,
            log_search: LogSearch::new(sources.kept_logs),
            cpu_rates: Default::default(),
            tree_sizes: Default::default(),
            volume_jobs: Default::default(),
            measuring_claims: Default::default(),
        })))
    }

    /// Serves one request without a socket, as if `caller` had presented a client certificate. The
    /// request is authorized like any other.
    pub async fn handle(&self, caller: Caller, request: Request<Bytes>) -> Response<Body> {
        // `routes` takes a body that can fail, so convert this body's `Infallible` error.
        let request = request.map(|body| Full::new(body).map_err(|never| match never {}).boxed());
        routes::handle(&self.0, &Slot::unpooled(), Some(caller), request).await
    }

    /// Returns the component that accepts connections. The daemon exits if it cannot listen on
    /// `address`, or if the certificates are invalid.
    pub fn listener(&self, address: SocketAddr, certificates: Certificates) -> Component {
        Component::essential(
            "https",
            listener::run(address, certificates, self.0.clone()),
        )
    }

    /// Cleans up after a restart of the daemon: finishes the interrupted deletions of local
    /// volumes, and removes the mounts of shared file systems that the provisioner left behind.
    pub fn volume_purge(&self) -> Component {
        let purge = |state: Arc<State>| async move {
            caravel_host::blocking(|| {
                shared::directory::clean_up(&state.paths.kubelet, &state.mounter)
            });
            volumes::purge_retired(state.paths.volumes.clone()).await;
        };
        Component::restarting("volume-purge", self.0.clone(), purge)
            .finite()
            .auxiliary()
    }

    /// Resumes the pods that a backup left paused when the daemon last stopped.
    pub fn pause_recovery(&self) -> Component {
        Component::restarting("pause-recovery", self.0.clone(), volume_jobs::recover).finite()
    }

    /// Scrapes the metrics endpoints of the node's pods, and keeps the samples for the control
    /// plane's leader to collect. A node that runs offline, without an API server, does not start
    /// this component.
    pub fn scraper(&self, services: Store<Service>, events: Events) -> Component {
        let scraper = Scraper {
            node: self.0.node.clone(),
            pods: self.0.pods.clone(),
            services,
            events,
            recorder: self.0.recorder.clone(),
        };
        Component::restarting("pod-scraper", scraper, Scraper::run).auxiliary()
    }

    /// Tells the leader when a pod's load rises between two scrapes. A node that runs offline does
    /// not start this component.
    pub fn load_watcher(&self) -> Component {
        let watcher = LoadWatcher {
            pods: self.0.pods.clone(),
            runtime: self.0.runtime.clone(),
            machine: self.0.machine.clone(),
            recorder: self.0.recorder.clone(),
        };
        Component::restarting("load-watcher", watcher, LoadWatcher::run).auxiliary()
    }
}

fn registry(
    settings: &Settings,
    pods: &Pods,
    statuses: &Statuses,
) -> Result<Registry, MetricsError> {
    let registry = Registry::new();
    registry.register(running::PodCollector(pods.clone()))?;
    running::register_identity(&registry, &settings.node)?;
    running::register_certificate(&registry, "client", settings.client_certificate_expiry)?;
    running::register_certificate(&registry, "server", settings.serving_certificate_expiry)?;
    METRICS.register(&registry)?;
    caravel_image_peers::METRICS.register(&registry)?;
    registry.register(statuses.clone())?;
    Ok(registry)
}

#[cfg(test)]
pub(crate) mod tests;
