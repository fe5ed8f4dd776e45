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
/// The timeout of the probes that show whether the node is cut off. It is long enough for the
/// kernel to retransmit one lost SYN.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1200);
/// At most this many other nodes are probed, and at most this many API servers.
const MAX_PROBED: usize = 3;

/// Returns the pool addresses that this node can serve, each with an optional fallback.
///
/// An address is announced on the link whose subnet contains it. If no node has such a link, the
/// fallback is this node's IP, and the link with that IP is used.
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
        // With `externalTrafficPolicy: Local`, only a node that has an endpoint can serve the
        // Service.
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
    // A node that is excluded from load balancers serves no address.
    let is_excluded = nodes
        .iter()
        .filter(|node| node.metadata.name.as_ref() == Some(&settings.name))
        .any(|node| node::is_excluded(node));
    if is_excluded {
        return BTreeMap::new();
    }
    // A node's segments are the subnets of its links.
    let segments: BTreeSet<_> = nodes
        .iter()
        .filter_map(|node| node::segments(node))
        .flatten()
        .collect();
    for (address, fallback) in &mut addresses {
        let is_on_a_segment = segments.iter().any(|segment| segment.contains(address));
        if !is_on_a_segment {
            *fallback = Some(settings.node_ip);
        }
    }
    addresses
}

#[derive(Debug, thiserror::Error)]
#[error("this node announces no load balancer addresses: {0}")]
pub(crate) struct AnnounceError(#[from] LinkError);

#[derive(Clone)]
pub(crate) struct Announcer {
    pub node: String,
    /// The input of the elections: the addresses that this node competes for, and its fitness.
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

    /// Keeps the fitness in `announcements` current. `owned` has the addresses that this node has
    /// won in the elections.
    async fn update_fitness(&self, owned: &watch::Sender<BTreeSet<IpAddr>>) -> Infallible {
        let mut is_isolated = false;
        let mut last_owned = BTreeSet::new();
        let mut changes = self.announcements.subscribe();
        loop {
            // Sleep while the node neither owns an address nor is a candidate for one.
            if last_owned.is_empty() {
                let _ = changes
                    .wait_for(|wanted| !wanted.addresses.is_empty())
                    .await;
            }
            // While this guard lives, the supervisor times the iteration, to detect a stalled loop.
            let stall_guard = busy();
            let now_owned = owned.borrow().clone();
            log_changes(&last_owned, &now_owned);
            last_owned = now_owned;
            // A node that owns an address probes other machines, to find out whether it is cut off.
            // If it is, it keeps probing after it has lost its addresses, to notice its recovery.
            if is_isolated || !last_owned.is_empty() {
                let targets = probe_targets(&self.node, &self.nodes, &self.slices);
                is_isolated = !reaches_any(targets).await;
            }
            let fitness = if is_isolated || !self.health.borrow().is_ready() {
                Fitness::Poor
            } else {
                // Otherwise the fitness depends on whether the node's Lease renewals succeed.
                self.heartbeat.lock().fitness(Instant::now())
            };
            self.announcements.send_if_modified(|wanted| {
                let has_changed = wanted.fitness != fitness;
                wanted.fitness = fitness;
                has_changed
            });
            drop(stall_guard);
            tokio::time::sleep(PERIOD).await;
        }
    }
}

fn log_changes(last_owned: &BTreeSet<IpAddr>, now_owned: &BTreeSet<IpAddr>) {
    for address in now_owned.difference(last_owned) {
        tracing::info!(%address, "announcing a load balancer address");
    }
    for address in last_owned.difference(now_owned) {
        tracing::info!(%address, "no longer announcing a load balancer address");
    }
}

fn kubelet_address(node: &Node) -> Option<SocketAddr> {
    let daemons = node.status.as_ref()?.daemon_endpoints.as_ref()?;
    let port = daemons.kubelet_endpoint.as_ref()?.port;
    let ip = *node::addresses(node, "InternalIP").first()?;
    Some(SocketAddr::new(ip, port.try_into().ok()?))
}

/// Selects a few other nodes and API servers to probe.
fn probe_targets(
    own_name: &str,
    nodes: &Store<Node>,
    slices: &Store<EndpointSlice>,
) -> Vec<SocketAddr> {
    let (this_node, others): (Vec<_>, Vec<_>) = (nodes.state().into_iter())
        .partition(|node| node.metadata.name.as_deref() == Some(own_name));
    let own_ips: Vec<IpAddr> = this_node
        .iter()
        .flat_map(|node| node::addresses(node, "InternalIP"))
        .collect();
    let servers = api_endpoints(slices)
        .into_iter()
        .filter(|server| !own_ips.contains(&server.ip()));
    let ready = others
        .iter()
        .filter(|node| node::is_ready(node))
        .filter_map(|node| kubelet_address(node));
    ready
        .take(MAX_PROBED)
        .chain(servers.take(MAX_PROBED))
        .collect()
}

/// Whether any of the machines responds to a TCP connection, even by refusing it. The first machine
/// is tried at once, and the rest only if it has not responded within 100 ms. Without any machine
/// to try, the node does not count as cut off.
async fn reaches_any(machines: Vec<SocketAddr>) -> bool {
    if machines.is_empty() {
        return true;
    }
    let probes = FuturesUnordered::new();
    for (index, address) in machines.into_iter().enumerate() {
        probes.push(async move {
            let delay_ms = if index == 0 { 0 } else { 100 };
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            let error = caravel_host::net::connect(address).await.err();
            error.is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
        });
    }
    let any_responds = probes.any(std::future::ready);
    tokio::time::timeout(PROBE_TIMEOUT, any_responds)
        .await
        .unwrap_or(false)
}
