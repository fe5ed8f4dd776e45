//! The feeds and watches of a node, by a real node's clients and with its retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use caravel_client::{Api, ConnectError};
use caravel_codec::Codec;
use caravel_feed::{Follower, Table};
use caravel_node_state::api::{Api as NodeApi, Connector, Transport};
use caravel_node_state::reflector::{RESUME_DELAY, Reflector, Relists};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use k8s_openapi::Resource;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, Event};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::{Client, Target};
use super::stats::STATS;

/// The streams of [`open`], [`bound_pods`] and [`feed`].
pub const PER_NODE: usize = 12;
const POLICY_RETRY: Duration = Duration::from_millis(500);

pub type PodEvent = Box<Event<Pod>>;

struct OneServer(kube::Client);

#[async_trait::async_trait]
impl Connector for OneServer {
    async fn connect(&self, _: Transport) -> Result<kube::Client, ConnectError> {
        Ok(self.0.clone())
    }

    fn has_several_servers(&self) -> bool {
        false
    }
}

pub async fn open(
    node: &str,
    agent: kube::Client,
    target: &Target,
    shares_connections: bool,
) -> JoinSet<()> {
    let named = |name: &str| Config::default().fields(&format!("metadata.name={name}"));
    let api = NodeApi::connect(Arc::new(OneServer(agent.clone())), Transport::Multiplexed).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(policies(agent.clone()));
    tasks.spawn(Reflector::<Node>::named(api.clone(), node).run().map(drop));
    tasks.spawn(Reflector::<ServiceCIDR>::new(api.clone()).run().map(drop));
    tasks.spawn(Reflector::<StorageClass>::new(api).run().map(drop));

    let [renewal, servers, ingress] = [(); 3].map(|()| {
        if shares_connections {
            agent.clone()
        } else {
            Client::new(target).kube()
        }
    });
    let bundles = Api::<ClusterTrustBundle>::all(renewal.clone());
    tasks.spawn(with_backoff(bundles, Config::default()));
    let settings = Api::<ServiceCIDR>::all(renewal);
    tasks.spawn(with_backoff(settings, named("kubernetes")));
    let servers = Api::<EndpointSlice>::namespaced(servers, "default");
    tasks.spawn(with_backoff(servers, named("kubernetes")));
    // It watches IngressClasses and Ingresses.
    tasks.spawn(caravel_ingress::demand(&ingress, node).count().map(drop));
    let dns = Api::<ConfigMap>::namespaced(Client::new(target).kube(), "kube-system");
    tasks.spawn(with_backoff(dns, named("kube-dns")));
    tasks
}

/// Publishes the revision up to which the node has the Services, EndpointSlices and Nodes. Decoding verifies the feed's checksums.
pub async fn feed(client: kube::Client, revision: Arc<AtomicU64>, decodes: bool) {
    let mut follower = Follower::default();
    let mut table = Table::default();
    loop {
        let Ok(batch) = Box::pin(follower.next(&client)).await else {
            STATS.interruptions.add(1);
            continue;
        };
        STATS.batches.add(1);
        if decodes {
            match caravel_host::blocking(|| table.apply(&batch)) {
                Ok(next) => table = next,
                // This node never becomes current again, which fails the run.
                Err(error) => return eprintln!("the feed is corrupt: {error}"),
            }
        }
        revision.store(batch.revision, Relaxed);
    }
}

/// Retries as the agent does.
pub async fn bound_pods(node: String, agent: kube::Client, consumer: mpsc::Sender<PodEvent>) {
    let api = NodeApi::connect(Arc::new(OneServer(agent)), Transport::Multiplexed).await;
    let config = Config::default().fields(&format!("spec.nodeName={node}"));
    let mut relists = Relists::default();
    loop {
        let mut events = Api::<Pod>::all(api.client())
            .watcher(config.clone())
            .map_ok(Box::new);
        while let Some(event) = events.next().await {
            match event {
                Ok(event) => drop(consumer.send(event).await),
                Err(error) => {
                    STATS.interruptions.add(1);
                    if !Box::pin(api.resumes(&error)).await {
                        break;
                    }
                    sleep(RESUME_DELAY).await;
                }
            }
        }
        relists.wait().await;
    }
}

/// Retries as the other parts of a node do.
async fn with_backoff<K: Resource + Codec + Send + 'static>(api: Api<K>, config: Config) {
    let mut events = api.watcher(config).default_backoff().boxed();
    while let Some(event) = events.next().await {
        STATS.interruptions.add(usize::from(event.is_err()));
    }
}

/// The cluster has no NetworkPolicies, so there is nothing to decode.
async fn policies(client: kube::Client) {
    loop {
        let stream = async {
            let request = http::Request::get(caravel_pod::policy_feed::PATH).body(Vec::new())?;
            let body = client.request_stream(request).await?;
            anyhow::Ok(futures::io::copy_buf(body, &mut futures::io::sink()).await?)
        };
        if stream.await.is_err() {
            STATS.interruptions.add(1);
        }
        sleep(POLICY_RETRY).await;
    }
}
