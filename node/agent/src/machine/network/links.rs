//! Reconciles the pod range, the bridge, pods' links, routes and sysctls: when a Node changes, on netlink events, and on a timer.
//!
//! A failure on this machine makes the node NotReady. A route that fails because of what another node reports never does.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_network::links::Links;
use caravel_network::routes::PeerNode;
use caravel_network::{Monitor, NetworkConfig, NetworkError, PodNetwork};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::kernel::Events;
use crate::machine::health::{self, Part};
use crate::status::events::Kind;
use crate::world::World;

/// A burst of events is one reconcile.
const SETTLE: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(2);
const PERIOD: Duration = Duration::from_secs(30);
/// A restart of the machine's network service does not make the node NotReady.
const TOLERATED: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Wanted {
    range: Ipv4Net,
    peers: Vec<PeerNode>,
}

struct Reconciler {
    world: Arc<World>,
    opened: watch::Sender<Option<Arc<PodNetwork>>>,
    /// The node's address was on this machine once. One that never was may be translated by a router.
    had_address: bool,
    failing_since: Option<Instant>,
    refused_routes: Vec<String>,
}

/// Until the daemon stops. `opened` gets the pod network once the node has a range, and again when the range changes.
pub(crate) async fn keep(
    world: Arc<World>,
    nodes: Store<Node>,
    nodes_changed: Arc<Notify>,
    opened: watch::Sender<Option<Arc<PodNetwork>>>,
) {
    let events = Events::new(Monitor::links());
    let mut reconciler = Reconciler {
        world: world.clone(),
        opened,
        had_address: false,
        failing_since: None,
        refused_routes: Vec::new(),
    };
    let (mut last, mut due) = (None::<Wanted>, Instant::now());
    loop {
        let own = nodes.get(&ObjectRef::new(&world.config.name));
        // A Node that was deleted keeps its range until it gets another.
        let range = own.as_deref().and_then(range_of);
        let wanted = range
            .or(last.as_ref().map(|it| it.range))
            .map(|range| Wanted {
                range,
                peers: peers(&nodes.state(), range, world.config.cluster_cidr),
            });
        if wanted != last || due <= Instant::now() {
            events.drain();
            if let Some(wanted) = &wanted {
                reconciler.reconcile(wanted, own.as_deref()).await;
            }
            last = wanted;
            due = Instant::now() + reconciler.failing_since.map_or(PERIOD, |_| RETRY);
        }
        tokio::select! {
            () = world.shutdown.cancelled() => return,
            () = nodes_changed.notified() => {}
            () = events.changed() => due = due.min(Instant::now() + SETTLE),
            () = tokio::time::sleep_until(due) => {}
        }
    }
}

impl Reconciler {
    async fn reconcile(&mut self, wanted: &Wanted, own: Option<&Node>) {
        let network = self.repair(wanted, own).await.err().map(|error| {
            format!("container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:{error}")
        });
        let address = self.address_problem(wanted).await;
        let failing = network.is_some() || address.is_some();
        self.failing_since = failing.then(|| self.failing_since.unwrap_or_else(Instant::now));
        let is_new = self
            .failing_since
            .is_some_and(|at| at.elapsed() < TOLERATED);
        if !is_new || self.opened.borrow().is_none() {
            let was_lost = self
                .world
                .health
                .borrow()
                .problems
                .contains_key(&Part::Address);
            if address.is_some() && !was_lost {
                // Connections from the lost address hang, and the NotReady status must get through.
                let _ = tokio::time::timeout(RETRY, self.world.api.reconnect()).await;
            }
            health::report(&self.world.health, Part::Network, network);
            health::report(&self.world.health, Part::Address, address);
        }
    }

    async fn repair(&mut self, wanted: &Wanted, own: Option<&Node>) -> Result<(), NetworkError> {
        let config = &self.world.config;
        let current = self.opened.borrow().clone();
        let network = match current.filter(|network| network.range() == wanted.range) {
            Some(network) => network,
            None => {
                let network = PodNetwork::open(NetworkConfig {
                    bridge: config.bridge.clone(),
                    pod_cidr: wanted.range,
                    cluster_cidr: config.cluster_cidr,
                    mtu: config.mtu,
                    state_dir: config.address_dir(),
                    dns_ip: config.cluster_dns,
                });
                let network = Arc::new(network.await?);
                self.opened.send_replace(Some(network.clone()));
                network
            }
        };
        let views = self.world.pods.list();
        let attached = views.iter().filter(|it| it.ip.is_some() && !it.cleaned);
        let pods: Vec<_> = attached
            .filter_map(|view| Some((view.uid.clone(), view.netns.clone()?)))
            .collect();
        network.repair(&pods).await?;
        let refused = network.set_peers(&wanted.peers).await?;
        let refused: Vec<String> = refused.iter().map(ToString::to_string).collect();
        for error in refused
            .iter()
            .filter(|it| !self.refused_routes.contains(it))
        {
            let message = format!("Could not create route to another node's pods: {error}");
            tracing::warn!("{message}");
            if let Some(own) = own {
                (self.world.events).node(own, Kind::Warning, "FailedToCreateRoute", message);
            }
        }
        self.refused_routes = refused;
        Ok(())
    }

    async fn address_problem(&mut self, wanted: &Wanted) -> Option<String> {
        let address = self.world.config.node_ip;
        let is_local = Links::open().ok()?.is_local(address).await.ok()?;
        self.had_address |= is_local;
        // Other nodes route to this one's pods by that address, so it cannot be a translated one.
        let is_needed = self.had_address || wanted.peers.len() > self.refused_routes.len();
        (!is_local && is_needed)
            .then(|| format!("node IP {address} is not on any network interface of the machine"))
    }
}

fn range_of(node: &Node) -> Option<Ipv4Net> {
    node.spec.as_ref()?.pod_cidr.as_deref()?.parse().ok()
}

/// A node's range counts only inside the cluster's range and outside this node's: no node may redirect other traffic to itself.
fn peers(nodes: &[Arc<Node>], own: Ipv4Net, cluster: Ipv4Net) -> Vec<PeerNode> {
    let peer = |node: &Arc<Node>| {
        let cidr = range_of(node)?.trunc();
        let mut addresses = node.status.as_ref()?.addresses.iter().flatten();
        let address = addresses.find(|it| it.type_ == "InternalIP")?;
        let IpAddr::V4(via) = address.address.parse().ok()? else {
            return None;
        };
        let overlaps = own.contains(&cidr) || cidr.contains(&own);
        (cluster.contains(&cidr) && !overlaps).then_some(PeerNode { cidr, via })
    };
    let mut peers: Vec<PeerNode> = nodes.iter().filter_map(peer).collect();
    peers.sort();
    peers
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_node_gets_a_route_only_for_another_part_of_the_cluster_range() {
        let (own, cluster) = ("10.42.1.0/24", "10.42.0.0/16");
        for (range, routed) in [
            ("10.42.2.0/24", true),
            (own, false),
            ("10.42.1.128/25", false),
            (cluster, false),
            ("0.0.0.0/0", false),
            ("192.0.2.0/24", false),
        ] {
            let node = json!({"spec": {"podCIDR": range}, "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.7"}]}});
            let nodes = [Arc::new(serde_json::from_value(node).unwrap())];
            let found = peers(&nodes, own.parse().unwrap(), cluster.parse().unwrap());
            assert_eq!(!found.is_empty(), routed, "{range}");
        }
    }
}
