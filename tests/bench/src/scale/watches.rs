//! Opens the watches and feeds of a simulated node, with the same client code and the same retries
//! as a real node. A *feed* is a stream that the server computes for nodes, in place of several
//! watches.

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

/// The total of the streams that [`open`], [`bound_pods`] and [`feed`] open.
pub const STREAMS_PER_NODE: usize = 12;
const POLICY_RETRY: Duration = Duration::from_millis(500);

pub type PodEvent = Box<Event<Pod>>;

/// Gives an existing client to `NodeApi`, a real node's API client, which normally opens its own
/// connections.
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

/// Starts the node's watches, except for its pods and the feed of Services. `agent` is the client
/// of the node's kubelet.
///
/// On a real node, certificate renewal, server discovery, ingress and DNS each have their own
/// connection. With `shares_connections`, the first three use `agent` instead.
pub async fn open(
    node: &str,
    agent: kube::Client,
    target: &Target,
    shares_connections: bool,
) -> JoinSet<()> {
    let named = |name: &str| Config::default().fields(&format!("metadata.name={name}"));
    let api = NodeApi::connect(Arc::new(OneServer(agent.clone())), Transport::Multiplexed).await;
    let mut tasks = JoinSet::new();
    // These four streams use the kubelet's connection. A `Reflector` lists and watches one kind.
    tasks.spawn(policies(agent.clone()));
    tasks.spawn(Reflector::<Node>::named(api.clone(), node).run().map(drop));
    tasks.spawn(Reflector::<ServiceCIDR>::new(api.clone()).run().map(drop));
    tasks.spawn(Reflector::<StorageClass>::new(api).run().map(drop));

    let component_client = || {
        if shares_connections {
            agent.clone()
        } else {
            Client::new(target).to_kube_client()
        }
    };
    let certificate_renewal = component_client();
    let server_discovery = component_client();
    let ingress = component_client();
    let bundles = Api::<ClusterTrustBundle>::all(certificate_renewal.clone());
    tasks.spawn(with_backoff(bundles, Config::default()));
    let settings = Api::<ServiceCIDR>::all(certificate_renewal);
    tasks.spawn(with_backoff(settings, named("kubernetes")));
    let servers = Api::<EndpointSlice>::namespaced(server_discovery, "default");
    tasks.spawn(with_backoff(servers, named("kubernetes")));
    // `demand` watches IngressClasses and Ingresses.
    tasks.spawn(caravel_ingress::demand(&ingress, node).count().map(drop));
    let dns = Api::<ConfigMap>::namespaced(Client::new(target).to_kube_client(), "kube-system");
    tasks.spawn(with_backoff(dns, named("kube-dns")));
    tasks
}

/// Reads the feed of Services, EndpointSlices and Nodes, and stores the revision of each received
/// batch in `revision`. With `decodes`, each batch is also decoded, which verifies its checksums.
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
                // This node's revision then stops advancing, which fails the benchmark.
                Err(error) => return eprintln!("the feed is corrupt: {error}"),
            }
        }
        revision.store(batch.revision, Relaxed);
    }
}

/// Watches the pods that are bound to `node`, and retries as a real node does.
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
                    // If the watch cannot be resumed, list the pods again after a back-off.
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

/// Runs a watch with kube's default back-off, as a real node's other components do.
async fn with_backoff<K: Resource + Codec + Send + 'static>(api: Api<K>, config: Config) {
    let mut events = api.watcher(config).default_backoff().boxed();
    while let Some(event) = events.next().await {
        STATS.interruptions.add(usize::from(event.is_err()));
    }
}

/// Reads and discards the feed of NetworkPolicies. The cluster has none, so there is nothing to
/// decode.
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
