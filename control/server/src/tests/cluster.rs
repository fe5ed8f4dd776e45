//! A control plane over a store in memory.
use super::faulty_executor::FaultyExecutor;
use crate::bootstrap::bootstrap;
use crate::config::ServerConfig;
use crate::executor::ApiExecutor;
use caravel_api::{Kind, Scope};
use caravel_apiserver::{ApiServer, Config, Internal, Leader, LeaderLocation};
use caravel_auth::authority::DEFAULT_ISSUER;
use caravel_auth::{Authority, UserInfo};
use caravel_controllers::Settings;
use caravel_exporter::Registry;
use caravel_store::Store;
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(super) struct Cluster {
    pub store: Store,
    pub executor: Arc<FaultyExecutor>,
    pub api: Arc<ApiServer>,
    pub admin: Internal,
    controllers: JoinSet<()>,
}

impl Cluster {
    pub(super) async fn start(seed: u64) -> Self {
        let config = ServerConfig::default();
        let store = Store::memory().await.unwrap();
        let authority = Arc::new(Authority::create(DEFAULT_ISSUER).unwrap());
        let tls = crate::authority::kubelet_client(&authority).unwrap();
        let api = ApiServer::new(Config {
            store: store.clone(),
            authority: authority.clone(),
            service_cidr: config.service_cidr.to_string(),
            node_ports: config.node_ports.clone(),
            ingress_nodes: config.ingress_nodes.clone(),
            kubelet_tls: tls.clone(),
            grpc: None,
            metrics: Registry::new(),
            advertise: "192.0.2.1:6443".into(),
            audit: None,
            authentication: Default::default(),
            ui: Default::default(),
            computed: Vec::new(),
            admission: config.admission,
            leader: Leader {
                who: Arc::new(|| LeaderLocation::Here),
                address: Arc::new(|_| None),
                tls,
            },
        })
        .unwrap();
        bootstrap(&api, &config, &authority)
            .boxed_local()
            .await
            .unwrap();
        let mut cluster = Self {
            store,
            api: api.clone(),
            admin: api.internal(UserInfo::apiserver(), None),
            executor: Arc::new(FaultyExecutor::new(ApiExecutor { api }, seed)),
            controllers: JoinSet::new(),
        };
        cluster.restart_controllers().await;
        cluster
    }

    /// Ends controllers and scheduler wherever they are, and starts them with no memory.
    pub(super) async fn restart_controllers(&mut self) {
        self.controllers.shutdown().await;
        // Like a new leader's first entry, this is applied after all that was under way.
        self.create::<ConfigMap>(json!({ "metadata": { "generateName": "term-" } }))
            .await;
        // Simulated nodes hold no leases; they fail by a taint.
        let settings = Settings {
            node_grace_seconds: 3600,
            ..Settings::default()
        };
        let (store, executor, never) = (
            self.store.clone(),
            self.executor.clone(),
            CancellationToken::new(),
        );
        self.controllers.spawn(caravel_controllers::run(
            store.clone(),
            executor.clone(),
            settings,
            never.clone(),
        ));
        self.controllers.spawn(caravel_scheduler::run(
            store,
            executor,
            ServerConfig::default().scheduler,
            Arc::default(),
            never,
        ));
    }

    pub(super) async fn create<K: Kind>(&self, object: Value) {
        self.admin
            .create(<K as Kind>::resource_type(), namespace::<K>(), object)
            .boxed_local()
            .await
            .unwrap();
    }

    pub(super) async fn merge<K: Kind>(&self, name: &str, subresource: &str, patch: Value) {
        self.admin
            .merge(
                <K as Kind>::resource_type(),
                namespace::<K>(),
                name,
                subresource,
                &patch,
            )
            .boxed_local()
            .await
            .unwrap();
    }

    pub(super) async fn stop(mut self) {
        self.controllers.shutdown().await;
        self.store.shutdown().await;
    }
}

fn namespace<K: Kind>() -> &'static str {
    if <K as Kind>::resource_type().scope == Scope::Cluster {
        ""
    } else {
        "default"
    }
}
