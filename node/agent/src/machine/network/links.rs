//! Reconciles the pod range, the bridge, pods' links, routes, the tunnel and sysctls: when a Node changes, on netlink events, and on a timer.
//!
//! A failure on this machine makes the node NotReady. A route that fails because of what another node reports never does.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_net::Cidrs;
use caravel_net::node::{POD_ENCRYPTION, Site, pod_range_rank, pod_ranges};
use caravel_network::member::Member;
use caravel_network::routes::{self, PeerNode};
use caravel_network::{Monitor, NetworkConfig, NetworkError, PodNetwork, tunnel};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::encryption::{Encryption, paths};
use super::guard::Guard;
use super::host_routes::HostRoutes;
use super::kernel::Events;
use super::plugin_host;
use super::uplink::Uplink;
use super::warnings::Warnings;
use crate::context::NodeContext;
use crate::machine::health::{self, Part};
use crate::machine::residents::publish;

/// A burst of events is one reconcile.
const SETTLE: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(2);
const PERIOD: Duration = Duration::from_secs(30);
/// A restart of the machine's network service does not make the node NotReady.
const TOLERATED: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
struct DesiredLinks {
    ranges: Cidrs,
    peers: Vec<PeerNode>,
    /// `None` if the cluster does not say.
    encryption: Option<String>,
    /// On a CNI plugin's network, where the other nodes' own packets come from.
    source_addresses: BTreeSet<IpAddr>,
}

/// What the links follow. `changed` is notified for both stores.
pub(crate) struct Sources {
    pub nodes: Store<Node>,
    pub service_cidrs: Store<ServiceCIDR>,
    pub service_cidrs_known: watch::Receiver<bool>,
    pub changed: Arc<Notify>,
}

struct Reconciler {
    context: Arc<NodeContext>,
    opened: watch::Sender<Option<Arc<PodNetwork>>>,
    /// The node's address was on this machine once. One that never was may be translated by a router.
    had_address: bool,
    failing_since: Option<Instant>,
    refused_routes: Warnings,
    uplink: Uplink,
    guard: Guard,
    encryption: Encryption,
    host_routes: HostRoutes,
}

/// Until the daemon stops. `opened` gets the pod network once the node has a range, and again when the range changes.
pub(crate) async fn keep(
    context: Arc<NodeContext>,
    sources: Sources,
    opened: watch::Sender<Option<Arc<PodNetwork>>>,
    uplink: Uplink,
) {
    tokio::select! {
        () = Box::pin(keep_links(context.clone(), &sources, opened, uplink)) => {}
        () = paths::follow(&context, &sources.nodes) => {}
    }
}

async fn keep_links(
    context: Arc<NodeContext>,
    sources: &Sources,
    opened: watch::Sender<Option<Arc<PodNetwork>>>,
    uplink: Uplink,
) {
    let nodes = &sources.nodes;
    let events = Events::new(Monitor::links());
    let mut reconciler = Reconciler {
        context: context.clone(),
        opened,
        had_address: false,
        failing_since: None,
        refused_routes: Warnings::default(),
        uplink,
        guard: Guard::new(Monitor::tunnel_guard),
        encryption: Encryption::new(),
        host_routes: HostRoutes::default(),
    };
    let mut service_ranges = context.network_facts.service_ranges.subscribe();
    let mut answers = context.network_facts.answers.subscribe();
    let (mut last, mut due) = (None::<DesiredLinks>, Instant::now());
    loop {
        let own = nodes.get(&ObjectRef::new(&context.config.name));
        // A Node that was deleted keeps its range until it gets another.
        let ranges = own.as_deref().and_then(pod_ranges);
        let ranges = ranges.and_then(|it| usable(it, context.config.cluster_cidr));
        // No pod starts before the node knows whether to encrypt.
        let ranges = ranges.filter(|_| *sources.service_cidrs_known.borrow());
        let wanted = (ranges.or(last.as_ref().map(|it| it.ranges))).map(|ranges| DesiredLinks {
            ranges,
            encryption: encryption_setting(&sources.service_cidrs),
            peers: caravel_host::blocking(|| peers(&nodes.state(), &context.config.name)),
            source_addresses: if context.config.has_plugin_network() {
                caravel_host::blocking(|| {
                    plugin_host::source_addresses(&nodes.state(), &context.config.name)
                })
            } else {
                BTreeSet::new()
            },
        });
        if wanted != last || due <= Instant::now() {
            events.drain();
            if let Some(wanted) = &wanted {
                reconciler.reconcile(wanted).await;
            }
            last = wanted;
            due = Instant::now() + reconciler.failing_since.map_or(PERIOD, |_| RETRY);
        }
        tokio::select! {
            () = context.shutdown.cancelled() => return,
            () = sources.changed.notified() => {}
            Ok(()) = answers.changed() => due = Instant::now(),
            () = reconciler.encryption.guard.changed() => due = Instant::now(),
            () = events.changed() => due = due.min(Instant::now() + SETTLE),
            Ok(()) = service_ranges.changed() => due = Instant::now(),
            () = reconciler.guard.changed() => due = due.min(Instant::now() + SETTLE),
            () = tokio::time::sleep_until(due) => {}
        }
    }
}

impl Reconciler {
    async fn reconcile(&mut self, wanted: &DesiredLinks) {
        self.uplink = Uplink::observe(&self.context, Some(&self.uplink)).await;
        let network = self.repair(wanted).await.err().map(|error| {
            format!("container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:{error}")
        });
        // The Services' rules wait for these, and a failure of WireGuard must not hold them back.
        let bridge_addresses = &self.context.network_facts.bridge_addresses;
        if bridge_addresses.borrow().is_none() {
            bridge_addresses.send_replace(Some(Arc::default()));
            self.context.rules_changed.notify_one();
        }
        let address = self.address_problem(wanted);
        let failing = network.is_some() || address.is_some();
        self.failing_since = failing.then(|| self.failing_since.unwrap_or_else(Instant::now));
        let is_new = self
            .failing_since
            .is_some_and(|at| at.elapsed() < TOLERATED);
        let is_up = if self.context.config.has_plugin_network() {
            !self
                .context
                .health
                .borrow()
                .problems
                .contains_key(&Part::Network)
        } else {
            self.opened.borrow().is_some()
        };
        if !is_new || !is_up {
            let was_lost = self
                .context
                .health
                .borrow()
                .problems
                .contains_key(&Part::Address);
            if address.is_some() && !was_lost {
                // Connections from the lost address hang, and the NotReady status must get through.
                let _ = tokio::time::timeout(RETRY, self.context.api.reconnect()).await;
            }
            health::report(&self.context.health, Part::Network, network);
            health::report(&self.context.health, Part::Address, address);
        }
    }

    async fn repair(&mut self, wanted: &DesiredLinks) -> Result<(), NetworkError> {
        let config = &self.context.config;
        let (ranges, mut site) = (wanted.ranges, self.uplink.site.clone());
        site.segments.take_if(|_| config.tunnels == Some(false));
        let own = PeerNode {
            name: config.name.clone(),
            ranges,
            site,
            wireguard: None,
        };
        let setting = wanted.encryption.as_deref();
        publish(&self.context.network_facts.pod_ranges, Some(ranges));
        if config.has_plugin_network() {
            return Box::pin(self.repair_under_plugin(wanted, &own)).await;
        }
        let encrypted = self
            .encryption
            .plan(&self.context, setting, (&own, &wanted.peers))
            .await?;
        let plan = match &encrypted {
            Some((_, encrypted)) => encrypted.routes.clone(),
            None => routes::plan(&own, &wanted.peers, config.cluster_cidr),
        };
        let next_hops = Arc::new(plan.routes.iter().map(|route| route.via).collect());
        (self.context.network_facts.next_hops)
            .send_if_modified(|known| std::mem::replace(known, next_hops) != *known);
        let (end, is_tunnelled) = (self.uplink.tunnel.as_ref(), !plan.remotes.is_empty());
        let mtu = match encrypted {
            Some(_) => self.uplink.encrypted_pod_mtu(config.mtu),
            None => self.uplink.pod_mtu(config.mtu, is_tunnelled),
        };
        let current = self.opened.borrow().clone();
        let network = match current.filter(|network| network.ranges() == ranges) {
            Some(network) => network,
            None => {
                let network = PodNetwork::open(NetworkConfig {
                    bridge: config.bridge.clone(),
                    pod_cidr: ranges,
                    cluster_cidr: config.cluster_cidr,
                    mtu,
                    state_dir: config.address_dir(),
                    dns_ip: config.cluster_dns,
                });
                let network = Arc::new(network.await?);
                self.opened.send_replace(Some(network.clone()));
                network
            }
        };
        let views = self.context.pods.list();
        let attached = views.iter().filter(|it| it.ip.is_some() && !it.cleaned);
        let pods: Vec<_> = attached
            .filter_map(|view| Some((view.uid.clone(), view.netns.clone()?)))
            .collect();
        network.repair(&pods, mtu).await?;
        let rules = tunnel::guard(end, &plan.remotes, &config.bridge);
        let unguarded = self.guard.apply(rules, is_tunnelled).await.err();
        let refused = match &encrypted {
            Some((key, plan)) => {
                self.encryption
                    .apply(config, (&network, *key), plan)
                    .await?
            }
            None => {
                network
                    .set_peers(&plan, end.filter(|_| unguarded.is_none()))
                    .await?
            }
        };
        let apart = |range| format!("the node of {range} and this one have no IP family in common");
        let taken = |range| format!("the pod range {range} is a part of another node's");
        let refused: Vec<String> = (refused.iter().map(ToString::to_string))
            .chain(unguarded.map(|it| it.to_string()))
            .chain(plan.unreachable.iter().map(apart))
            .chain(plan.overlapping.iter().map(taken))
            .collect();
        let remedy =
            "pods on the two nodes cannot reach each other; see `caravel doctor --network`";
        let refused = refused.iter().map(|error| {
            (
                format!("Could not create route to another node's pods: {error}"),
                remedy.to_owned(),
            )
        });
        self.refused_routes
            .set(&self.context, "FailedToCreateRoute", refused.collect());
        self.host_routes
            .reconcile(&self.context, &self.uplink.interfaces)
            .await;
        Ok(())
    }

    async fn repair_under_plugin(
        &mut self,
        wanted: &DesiredLinks,
        own: &PeerNode,
    ) -> Result<(), NetworkError> {
        let context = &self.context;
        plugin_host::remove_builtin(context).await?;
        let is_encrypted = match wanted.encryption.as_deref() {
            Some("wireguard") => true,
            Some("none") => false,
            _ => Encryption::was_on(&context.config),
        };
        if !is_encrypted {
            self.encryption
                .plan(context, Some("none"), (own, &[]))
                .await?;
        }
        publish(
            &context.network_facts.next_hops,
            Arc::new(wanted.source_addresses.clone()),
        );
        plugin_host::follow_gateway(context, wanted.ranges, &self.uplink);
        self.host_routes
            .reconcile(context, &self.uplink.interfaces)
            .await;
        plugin_host::reconcile(context, is_encrypted).await
    }

    fn address_problem(&mut self, wanted: &DesiredLinks) -> Option<String> {
        let (address, links) = (self.context.config.node_ip, &self.uplink.interfaces);
        let is_local =
            address.is_loopback() || links.is_empty() || links.iter().any(|it| it.has(address));
        self.had_address |= is_local;
        // A neighbour reaches this node without a router, so the address cannot be a translated one.
        let mut peers = wanted.peers.iter().flat_map(|it| &it.site.addresses);
        let is_needed =
            self.had_address || peers.any(|peer| links.iter().any(|it| it.is_neighbour_of(*peer)));
        (!is_local && is_needed)
            .then(|| format!("node IP {address} is not on any network interface of the machine"))
    }
}

/// A node that joined before the cluster got its second family does not know that family's ranges, and stays without it.
fn usable(ranges: Cidrs, cluster: Cidrs) -> Option<Cidrs> {
    Cidrs::new(&Vec::from_iter(
        cluster.families().filter_map(|it| ranges.of(it)),
    ))
    .ok()
}

fn encryption_setting(service_cidrs: &Store<ServiceCIDR>) -> Option<String> {
    let default = service_cidrs.get(&ObjectRef::new("kubernetes"))?;
    default
        .metadata
        .annotations
        .as_ref()?
        .get(POD_ENCRYPTION)
        .cloned()
}

fn peers(nodes: &[Arc<Node>], own: &str) -> Vec<PeerNode> {
    let mut others: Vec<_> = nodes
        .iter()
        .filter(|it| it.metadata.name.as_deref() != Some(own))
        .collect();
    // Whoever had a range first comes first. Overlaps from before ranks were recorded go by age.
    others.sort_by_key(|it| {
        (
            pod_range_rank(it),
            &it.metadata.creation_timestamp,
            &it.metadata.name,
        )
    });
    let peer = |node: &Arc<Node>| {
        pod_ranges(node).map(|ranges| PeerNode {
            name: node.metadata.name.clone().unwrap_or_default(),
            ranges,
            site: Site::of(node),
            wireguard: Member::of(node),
        })
    };
    others.into_iter().filter_map(peer).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_rank_counts_before_a_nodes_age() {
        let stored = include_str!("../../../../../tests/upgrade/pod-cidr-rank/nodes.json");
        let nodes: Vec<Node> = serde_json::from_str(stored).unwrap();
        let nodes = Vec::from_iter(nodes.into_iter().map(Arc::new));
        let ranges = Vec::from_iter(
            peers(&nodes, "own")
                .iter()
                .map(|peer| peer.ranges.to_string()),
        );
        assert_eq!(ranges, ["10.42.1.0/24", "10.42.1.0/26", "10.42.1.128/25"]);
    }
}
