//! Stands for the pool addresses that this node can serve, and judges how fit the node is to own one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use caravel_net::balancer::{self, Mode};
use caravel_net::{Family, node};
use caravel_network::announce::{Announcements, Delivery, Fitness, announce};
use caravel_network::services::Catalog;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::Store;
use tokio::sync::watch;

use crate::NodeConfig;
use crate::context::NodeContext;

const PERIOD: Duration = Duration::from_millis(500);
/// Longer than the kernel waits before it repeats a lost SYN.
const PROBE: Duration = Duration::from_millis(1200);
/// Of the servers, and of the other nodes.
const PROBED: usize = 3;

/// The addresses whose rules are in force. One that is on no node's segment is announced on the node's own link.
pub(super) fn candidates(
    catalog: &Catalog,
    nodes: &Store<Node>,
    config: &NodeConfig,
) -> BTreeMap<IpAddr, Option<IpAddr>> {
    let mut addresses = BTreeMap::new();
    for (service, inputs) in catalog
        .balancers()
        .filter(|it| Mode::of(it.0) == Some(Mode::Pool))
    {
        let serves = |address: &IpAddr| {
            let family = Family::of(*address);
            config.cluster_cidr.of(family).is_some()
                && (!balancer::is_local(service)
                    || inputs.serving_nodes(family).contains(&*config.name))
        };
        addresses.extend(
            balancer::addresses(service)
                .filter(serves)
                .map(|it| (it, None)),
        );
    }
    if addresses.is_empty() {
        return addresses;
    }
    let nodes = nodes.state();
    if (nodes.iter())
        .any(|it| it.metadata.name.as_ref() == Some(&config.name) && node::is_excluded(it))
    {
        return BTreeMap::new();
    }
    let segments: BTreeSet<_> = nodes
        .iter()
        .filter_map(|it| node::segments(it))
        .flatten()
        .collect();
    for (address, fallback) in &mut addresses {
        *fallback = (!segments.iter().any(|it| it.contains(address))).then_some(config.node_ip);
    }
    addresses
}

/// Until the daemon stops.
pub(crate) async fn keep(
    context: Arc<NodeContext>,
    wanted: watch::Sender<Announcements>,
    nodes: Store<Node>,
    slices: Store<EndpointSlice>,
) {
    let owned = watch::Sender::default();
    let (name, stop) = (&context.config.name, context.shutdown.cancelled());
    let judge = async {
        let (mut is_isolated, mut logged) = (false, BTreeSet::new());
        let mut changes = wanted.subscribe();
        loop {
            if logged.is_empty() {
                let _ = changes.wait_for(|it| !it.addresses.is_empty()).await;
            }
            let now: BTreeSet<IpAddr> = BTreeSet::clone(&owned.borrow());
            now.difference(&logged)
                .for_each(|address| tracing::info!(%address, "announcing a load balancer address"));
            logged.difference(&now).for_each(
                |address| tracing::info!(%address, "no longer announcing a load balancer address"),
            );
            logged = now;
            if is_isolated || !logged.is_empty() {
                is_isolated = !reaches_any(others(name, &nodes, &slices)).await;
            }
            let fitness = match is_isolated || !context.health.borrow().is_ready() {
                true => Fitness::Poor,
                false => context.heartbeat.lock().fitness(Instant::now()),
            };
            wanted.send_if_modified(|it| std::mem::replace(&mut it.fitness, fitness) != fitness);
            tokio::time::sleep(PERIOD).await;
        }
    };
    tokio::select! {
        () = judge => {}
        ended = announce(name, Delivery::Forwarded, wanted.subscribe(), &owned, stop) => {
            if let Err(error) = ended {
                let message = format!("this node announces no load balancer addresses: {error}");
                caravel_exporter::warnings::Warning::problem(message, "remove the cause, and restart the node's daemon").until_restart();
            }
        }
    }
}

/// Some of the cluster's other machines.
fn others(own: &str, nodes: &Store<Node>, slices: &Store<EndpointSlice>) -> Vec<SocketAddr> {
    let kubelet = |it: &Arc<Node>| {
        let port = it
            .status
            .as_ref()?
            .daemon_endpoints
            .as_ref()?
            .kubelet_endpoint
            .as_ref()?
            .port;
        Some(SocketAddr::new(
            *node::addresses(it, "InternalIP").first()?,
            port.try_into().ok()?,
        ))
    };
    let (here, others): (Vec<_>, Vec<_>) =
        (nodes.state().into_iter()).partition(|it| it.metadata.name.as_deref() == Some(own));
    let here: Vec<IpAddr> = here
        .iter()
        .flat_map(|it| node::addresses(it, "InternalIP"))
        .collect();
    let servers = super::api_endpoints(slices)
        .into_iter()
        .filter(|it| !here.contains(&it.ip()));
    let ready = others
        .iter()
        .filter(|it| node::is_ready(it))
        .filter_map(kubelet);
    ready.take(PROBED).chain(servers.take(PROBED)).collect()
}

/// A refused connection shows a machine too. The later ones are tried only if the first is slow.
async fn reaches_any(machines: Vec<SocketAddr>) -> bool {
    if machines.is_empty() {
        return true;
    }
    let probes = FuturesUnordered::new();
    for (index, address) in machines.into_iter().enumerate() {
        probes.push(async move {
            tokio::time::sleep(Duration::from_millis(if index == 0 { 0 } else { 100 })).await;
            let error = tokio::net::TcpStream::connect(address).await.err();
            error.is_none_or(|it| it.kind() == std::io::ErrorKind::ConnectionRefused)
        });
    }
    let any = probes.any(std::future::ready);
    tokio::time::timeout(PROBE, any).await.unwrap_or(false)
}
