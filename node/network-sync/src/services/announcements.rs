//! Takes part in the elections that decide which node answers ARP and NDP for each load balancer
//! address from a pool. It also evaluates the node's *fitness* to own such an address: an owner
//! that is NotReady or cut off from the network reports poor fitness, so that another node takes
//! over.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use caravel_net::balancer::{self, Mode};
use caravel_net::{Family, node};
use caravel_network::announce::{Announcements, Delivery, Fitness, announce};
use caravel_network::links::LinkError;
use caravel_network::services::Catalog;
use caravel_node_state::health::Health;
use caravel_node_state::heartbeat::Heartbeat;
use caravel_supervisor::busy;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::Store;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::settings::Settings;
use crate::shared::api_servers::api_endpoints;

const PERIOD: Duration = Duration::from_millis(500);
/// The timeout of the check whether the node is cut off. It is long enough for the kernel to
/// retransmit one lost SYN.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1200);
/// The check connects to at most this many other nodes, and to as many API servers.
const MAX_PROBED: usize = 3;

/// Returns the pool addresses that this node can serve. Normally an address is announced on the
/// link whose network contains it. If no node has such a link, the address is paired with the
/// node's IP, and is announced on the link that has that IP.
pub(super) fn candidates(
    catalog: &Catalog,
    nodes: &Store<Node>,
    settings: &Settings,
) -> BTreeMap<IpAddr, Option<IpAddr>> {
    let mut addresses = BTreeMap::new();
    for (service, inputs) in catalog
        .balancers()
        .filter(|(service, _)| Mode::of(service) == Some(Mode::Pool))
    {
        let serves = |address: &IpAddr| {
            let family = Family::of(*address);
            settings.cluster_cidr.of(family).is_some()
                && (!balancer::is_local(service)
                    || inputs.serving_nodes(family).contains(&*settings.name))
        };
        addresses.extend(
            balancer::addresses(service)
                .filter(serves)
                .map(|address| (address, None)),
        );
    }
    if addresses.is_empty() {
        return addresses;
    }
    let nodes = nodes.state();
    if (nodes.iter())
        .any(|node| node.metadata.name.as_ref() == Some(&settings.name) && node::is_excluded(node))
    {
        return BTreeMap::new();
    }
    let segments: BTreeSet<_> = nodes
        .iter()
        .filter_map(|node| node::segments(node))
        .flatten()
        .collect();
    for (address, fallback) in &mut addresses {
        *fallback =
            (!segments.iter().any(|segment| segment.contains(address))).then_some(settings.node_ip);
    }
    addresses
}

#[derive(Debug, thiserror::Error)]
#[error("this node announces no load balancer addresses: {0}")]
pub(crate) struct AnnounceError(#[from] LinkError);

#[derive(Clone)]
pub(crate) struct Announcer {
    pub node: String,
    pub announcements: watch::Sender<Announcements>,
    pub nodes: Store<Node>,
    pub slices: Store<EndpointSlice>,
    pub health: watch::Receiver<Health>,
    pub heartbeat: Arc<Mutex<Heartbeat>>,
    pub stop: CancellationToken,
}

impl Announcer {
    /// Runs the elections, and releases the node's addresses when it is stopped.
    pub async fn run(self) -> Result<(), AnnounceError> {
        let owned = watch::Sender::default();
        let wanted = self.announcements.subscribe();
        let stop = self.stop.cancelled();
        tokio::select! {
            never = self.update_fitness(&owned) => match never {},
            result = announce(&self.node, Delivery::Forwarded, wanted, &owned, stop) => Ok(result?),
        }
    }

    async fn update_fitness(&self, owned: &watch::Sender<BTreeSet<IpAddr>>) -> Infallible {
        let mut is_isolated = false;
        let mut logged = BTreeSet::new();
        let mut changes = self.announcements.subscribe();
        loop {
            if logged.is_empty() {
                let _ = changes
                    .wait_for(|wanted| !wanted.addresses.is_empty())
                    .await;
            }
            let stall_guard = busy();
            let current = owned.borrow().clone();
            for address in current.difference(&logged) {
                tracing::info!(%address, "announcing a load balancer address");
            }
            for address in logged.difference(&current) {
                tracing::info!(%address, "no longer announcing a load balancer address");
            }
            logged = current;
            if is_isolated || !logged.is_empty() {
                let targets = probe_targets(&self.node, &self.nodes, &self.slices);
                is_isolated = !reaches_any(targets).await;
            }
            let fitness = if is_isolated || !self.health.borrow().is_ready() {
                Fitness::Poor
            } else {
                self.heartbeat.lock().fitness(Instant::now())
            };
            self.announcements.send_if_modified(|wanted| {
                std::mem::replace(&mut wanted.fitness, fitness) != fitness
            });
            drop(stall_guard);
            tokio::time::sleep(PERIOD).await;
        }
    }
}

/// Selects a few other nodes and API servers, which show whether this node is cut off.
fn probe_targets(own: &str, nodes: &Store<Node>, slices: &Store<EndpointSlice>) -> Vec<SocketAddr> {
    let kubelet = |node: &Arc<Node>| {
        let port = node
            .status
            .as_ref()?
            .daemon_endpoints
            .as_ref()?
            .kubelet_endpoint
            .as_ref()?
            .port;
        Some(SocketAddr::new(
            *node::addresses(node, "InternalIP").first()?,
            port.try_into().ok()?,
        ))
    };
    let (here, others): (Vec<_>, Vec<_>) =
        (nodes.state().into_iter()).partition(|node| node.metadata.name.as_deref() == Some(own));
    let here: Vec<IpAddr> = here
        .iter()
        .flat_map(|node| node::addresses(node, "InternalIP"))
        .collect();
    let servers = api_endpoints(slices)
        .into_iter()
        .filter(|server| !here.contains(&server.ip()));
    let ready = others
        .iter()
        .filter(|node| node::is_ready(node))
        .filter_map(kubelet);
    ready
        .take(MAX_PROBED)
        .chain(servers.take(MAX_PROBED))
        .collect()
}

/// Whether any of the machines responds to a TCP connection, even by refusing it. The others are
/// tried only if the first has not responded within 100 ms.
async fn reaches_any(machines: Vec<SocketAddr>) -> bool {
    if machines.is_empty() {
        return true;
    }
    let probes = FuturesUnordered::new();
    for (index, address) in machines.into_iter().enumerate() {
        probes.push(async move {
            tokio::time::sleep(Duration::from_millis(if index == 0 { 0 } else { 100 })).await;
            let error = caravel_host::net::connect(address).await.err();
            error.is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
        });
    }
    let any = probes.any(std::future::ready);
    tokio::time::timeout(PROBE_TIMEOUT, any)
        .await
        .unwrap_or(false)
}
