//! Reconciles the node's pod network: the bridge, the pods' veths, the routes to other nodes, the
//! VXLAN or WireGuard link, and sysctls. The work has three layers:
//!
//! 1. `LinkSync::run` decides when to reconcile: when a Node changes, on netlink events, and
//!    periodically.
//! 2. `Reconciler::reconcile` observes the *uplink*, which is the set of network interfaces that
//!    have the node's IPs. It then calls `repair`, and reports the node's health.
//! 3. `Reconciler::repair` changes the kernel.
//!
//! A failure on this machine makes the node NotReady. If a route cannot be created because of
//! another node's addresses or ranges, there is only a warning.
//!
//! A *guard* is an nftables table that protects a tunnel: for VXLAN it filters the tunnel's port,
//! and for WireGuard it drops unencrypted pod traffic.

pub(crate) mod desired;
pub(crate) mod encryption;
mod guard;
mod host_routes;
mod plugin_host;
pub(crate) mod uplink;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use caravel_host::blocking;
use caravel_net::{Family, node};
use caravel_network::routes::{self, PeerNode};
use caravel_network::{Monitor, NetworkError, PodNetwork, tunnel};
use caravel_node_state::annotations::Annotations;
use caravel_node_state::api::Api;
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::health::{self, Health, Part};
use caravel_node_state::phrases::ADDRESS_GONE;
use caravel_node_state::pods::Pods;
use caravel_supervisor::busy;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::reflector::Store;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::settings::Settings;
use crate::shared::bridge::Bridge;
use crate::shared::facts::{Facts, publish};
use crate::shared::netlink::Subscription;
use crate::shared::warnings::{NodeEvents, Warnings};
use desired::DesiredLinks;
use encryption::Encryption;
use guard::Guard;
use host_routes::HostRoutes;
use uplink::{Uplink, UplinkObserver, host_interfaces};

/// The delay after a netlink event, so that a burst of events causes one reconcile.
const DEBOUNCE: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(2);
const PERIOD: Duration = Duration::from_secs(30);
/// A failure makes the node NotReady only after this time, so that the node stays Ready during a
/// restart of the machine's network service.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct LinkSync {
    pub settings: Arc<Settings>,
    pub nodes: Store<Node>,
    pub service_cidrs: Store<ServiceCIDR>,
    pub service_cidrs_synced: watch::Receiver<bool>,
    /// Notified when `nodes` or `service_cidrs` changes.
    pub links_changed: Arc<Notify>,
    pub pods: Pods,
    pub api: Api,
    pub connectivity: Connectivity,
    pub uplink: UplinkObserver,
    /// Whether the node's IP has ever been on a local link. If not, the node may be behind NAT.
    pub had_address: Arc<AtomicBool>,
    /// This loop publishes the pod network here once the node has a pod range, and again when the
    /// range changes.
    pub bridge: Bridge,
    /// The observations that the network components publish for each other.
    pub facts: Arc<Facts>,
    /// Notified to make the Service rules sync again.
    pub rules_changed: Arc<Notify>,
    pub annotations: Annotations,
    pub node_events: NodeEvents,
    pub health: watch::Sender<Health>,
    /// Stops the loop between reconciles, because half-changed routes would cut off pods until the
    /// next start.
    pub stop: CancellationToken,
}

impl LinkSync {
    pub async fn run(self) {
        let netlink = Subscription::new(Monitor::links());
        let mut reconciler = Reconciler {
            inputs: &self,
            failing_since: None,
            refused_routes: Warnings::default(),
            uplink: self.uplink.last(),
            vxlan_guard: Guard::new(Monitor::tunnel_guard),
            encryption: Encryption::new(),
            host_routes: HostRoutes::default(),
        };
        let mut service_ranges = self.facts.service_ranges.subscribe();
        let mut wireguard_answers = self.facts.wireguard_answers.subscribe();
        let mut last_wanted = None;
        let mut due = Instant::now();
        loop {
            let wanted = self.desired();
            if wanted != last_wanted || due <= Instant::now() {
                // This reconcile covers all events so far.
                netlink.drain();
                if let Some(wanted) = &wanted {
                    reconciler.reconcile(wanted).await;
                }
                last_wanted = wanted;
                let is_failing = reconciler.failing_since.is_some();
                due = Instant::now() + if is_failing { RETRY } else { PERIOD };
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
                // A changed object causes a reconcile only if it changes `wanted`.
                () = self.links_changed.notified() => {}
                // Answers to WireGuard's pings decide which node IPs are routed through WireGuard.
                Ok(()) = wireguard_answers.changed() => due = Instant::now(),
                // Restore WireGuard's guard without delay, because it keeps clear text from being
                // sent.
                () = reconciler.encryption.guard.changed() => due = Instant::now(),
                () = netlink.changed() => due = due.min(Instant::now() + DEBOUNCE),
                Ok(()) = service_ranges.changed() => due = Instant::now(),
                () = reconciler.vxlan_guard.changed() => due = due.min(Instant::now() + DEBOUNCE),
                () = tokio::time::sleep_until(due) => {}
            }
        }
    }

    fn desired(&self) -> Option<DesiredLinks> {
        // No pod may start before the node knows whether to encrypt pod traffic. That setting is an
        // annotation of a ServiceCIDR.
        if !*self.service_cidrs_synced.borrow() {
            return None;
        }
        // If the Node was deleted, keep the previous range until a new one is assigned.
        let previous = *self.facts.pod_ranges.borrow();
        let ranges = desired::own_ranges(&self.settings, &self.nodes).or(previous)?;
        Some(blocking(|| {
            DesiredLinks::new(
                &self.settings,
                ranges,
                &self.nodes.state(),
                &self.service_cidrs,
            )
        }))
    }

    fn has_problem(&self, part: Part) -> bool {
        self.health.borrow().problems.contains_key(&part)
    }
}

/// The loop's state, which is discarded when the component restarts.
struct Reconciler<'a> {
    inputs: &'a LinkSync,
    failing_since: Option<Instant>,
    refused_routes: Warnings,
    uplink: Arc<Uplink>,
    vxlan_guard: Guard,
    encryption: Encryption,
    host_routes: HostRoutes,
}

impl Reconciler<'_> {
    async fn reconcile(&mut self, wanted: &DesiredLinks) {
        let _stall_guard = busy();
        self.uplink = self.inputs.uplink.observe(host_interfaces).await;
        let network_problem = self.repair(wanted).await.err().map(|error| {
            format!("container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:{error}")
        });
        self.unblock_service_rules();
        let address_problem = self.address_problem(wanted);
        self.report_health(network_problem, address_problem).await;
    }

    /// With WireGuard, some nodes are reached at their bridge address instead of their IP. The
    /// Service rules are not written until the list of those addresses is published. If `repair`
    /// has published none, this publishes an empty list, so that the rules do not wait for ever.
    fn unblock_service_rules(&self) {
        let bridge_addresses = &self.inputs.facts.bridge_addresses;
        if bridge_addresses.borrow().is_none() {
            bridge_addresses.send_replace(Some(Arc::default()));
            self.inputs.rules_changed.notify_one();
        }
    }

    async fn report_health(
        &mut self,
        network_problem: Option<String>,
        address_problem: Option<String>,
    ) {
        if network_problem.is_none() && address_problem.is_none() {
            self.failing_since = None;
        } else if self.failing_since.is_none() {
            self.failing_since = Some(Instant::now());
        }
        let is_recent = self
            .failing_since
            .is_some_and(|at| at.elapsed() < FAILURE_GRACE_PERIOD);
        // With a CNI plugin this loop opens no bridge, so the last health report decides.
        let is_up = if self.inputs.settings.has_plugin_network() {
            !self.inputs.has_problem(Part::Network)
        } else {
            self.inputs.bridge.get().is_some()
        };
        // A recent failure is tolerated only if the pod network is already up.
        let is_tolerated = is_recent && is_up;
        if !is_tolerated {
            let is_loss_reported = self.inputs.has_problem(Part::Address);
            if address_problem.is_some() && !is_loss_reported {
                // Reconnect, because connections from the lost address hang, and the NotReady
                // status must reach the API server.
                let _ = tokio::time::timeout(RETRY, self.inputs.api.reconnect()).await;
            }
            health::report(&self.inputs.health, Part::Network, network_problem);
            health::report(&self.inputs.health, Part::Address, address_problem);
        }
    }

    /// Plans the routes to other nodes, repairs the bridge and the pods' veths, and applies the
    /// guards and the routes. Finally it warns of each route that could not be created.
    async fn repair(&mut self, wanted: &DesiredLinks) -> Result<(), NetworkError> {
        let settings = &self.inputs.settings;
        let ranges = wanted.ranges;
        // A *site* is a node's IPs and the network segments that it is attached to. A site without
        // segments stands for a node without VXLAN.
        let mut site = self.uplink.site.clone();
        if settings.tunnels == Some(false) {
            site.segments = None;
        }
        let own = PeerNode {
            name: settings.name.clone(),
            ranges,
            site,
            wireguard: None,
        };
        let encryption_mode = wanted.encryption.as_deref();
        publish(&self.inputs.facts.pod_ranges, Some(ranges));
        if settings.has_plugin_network() {
            return Box::pin(self.repair_with_cni_plugin(wanted, &own)).await;
        }
        // If WireGuard is on, this is the node's key and the plan for its peers.
        let wireguard = self
            .encryption
            .plan(self.inputs, encryption_mode, &own, &wanted.peers)
            .await?;
        let route_plan = match &wireguard {
            Some((_, encrypted_plan)) => encrypted_plan.routes.clone(),
            None => routes::plan(&own, &wanted.peers, settings.cluster_cidr),
        };
        let next_hops = Arc::new(route_plan.routes.iter().map(|route| route.via).collect());
        publish(&self.inputs.facts.next_hops, next_hops);
        let own_tunnel = self.uplink.tunnel.as_ref();
        // `remotes` are the far ends of the routes that use VXLAN.
        let is_tunnelled = !route_plan.remotes.is_empty();
        let mtu = match wireguard {
            Some(_) => self.uplink.encrypted_pod_mtu(settings.mtu),
            None => self.uplink.pod_mtu(settings.mtu, is_tunnelled),
        };
        // Open the pod network at the first reconcile, and again when the node's range changes.
        let current = self.inputs.bridge.get();
        let network = match current.filter(|network| network.ranges() == ranges) {
            Some(network) => network,
            None => {
                let network = Arc::new(PodNetwork::open(settings.pod_network(ranges, mtu)).await?);
                self.inputs.bridge.publish(network.clone());
                network
            }
        };
        // Only the pods that have an IP and have not released it (`cleaned`) need their veths.
        let all_pods = self.inputs.pods.list();
        let attached = all_pods
            .iter()
            .filter(|view| view.ip.is_some() && !view.cleaned);
        let pods: Vec<_> = attached
            .filter_map(|view| Some((view.uid.clone(), view.netns.clone()?)))
            .collect();
        network.repair(&pods, mtu).await?;
        let rules = tunnel::guard(own_tunnel, &route_plan.remotes, &settings.bridge);
        let guard_error = self.vxlan_guard.apply(rules, is_tunnelled).await.err();
        // Both branches return the changes that the kernel refused.
        let refused = match &wireguard {
            Some((key, encrypted_plan)) => {
                self.encryption
                    .apply(settings, &network, *key, encrypted_plan)
                    .await?
            }
            None => {
                // VXLAN has no authentication, so the tunnel is not set up without its guard.
                let guarded_tunnel = if guard_error.is_none() {
                    own_tunnel
                } else {
                    None
                };
                network.set_peers(&route_plan, guarded_tunnel).await?
            }
        };
        let no_common_family =
            |range| format!("the node of {range} and this one have no IP family in common");
        let overlaps = |range| format!("the pod range {range} is a part of another node's");
        let route_errors: Vec<String> = (refused.iter().map(ToString::to_string))
            .chain(guard_error.map(|error| error.to_string()))
            .chain(route_plan.unreachable.iter().map(no_common_family))
            .chain(route_plan.overlapping.iter().map(overlaps))
            .collect();
        self.warn_of_routes(&route_errors);
        self.repair_host_routes().await;
        Ok(())
    }

    fn warn_of_routes(&mut self, route_errors: &[String]) {
        let remedy =
            "pods on the two nodes cannot reach each other; see `caravel doctor --network`";
        let warnings = route_errors.iter().map(|error| {
            (
                format!("Could not create route to another node's pods: {error}"),
                remedy.to_owned(),
            )
        });
        self.refused_routes.set(
            &self.inputs.node_events,
            "FailedToCreateRoute",
            warnings.collect(),
        );
    }

    /// Prepares the host if a CNI plugin provides the pod network.
    async fn repair_with_cni_plugin(
        &mut self,
        wanted: &DesiredLinks,
        own: &PeerNode,
    ) -> Result<(), NetworkError> {
        let inputs = self.inputs;
        plugin_host::remove_builtin(&inputs.settings).await?;
        let is_encrypted = match wanted.encryption.as_deref() {
            Some("wireguard") => true,
            Some("none") => false,
            // A missing or invalid setting changes nothing.
            _ => Encryption::was_on(&inputs.settings),
        };
        if !is_encrypted {
            // Planning with the mode `none` switches WireGuard off.
            self.encryption.plan(inputs, Some("none"), own, &[]).await?;
        }
        publish(
            &inputs.facts.next_hops,
            Arc::new(wanted.source_addresses.clone()),
        );
        // DNS can be served only if the plugin has given this host the first address (the gateway)
        // of each pod range.
        let has_gateways = plugin_host::has_gateways(wanted.ranges, &self.uplink);
        let gateway_ranges = has_gateways.then_some(wanted.ranges);
        let has_changed = publish(&inputs.facts.ranges_with_local_gateway, gateway_ranges);
        if has_changed {
            inputs.rules_changed.notify_one();
        }
        let family = Family::of(inputs.settings.cluster_dns).name();
        let dns_family = (has_gateways && inputs.settings.cni.dns).then(|| family.to_owned());
        inputs.annotations.set(node::SERVES_DNS, dns_family);
        self.repair_host_routes().await;
        plugin_host::reconcile(&inputs.settings, is_encrypted).await
    }

    async fn repair_host_routes(&mut self) {
        let LinkSync {
            settings,
            facts,
            node_events,
            ..
        } = self.inputs;
        self.host_routes
            .reconcile(settings, facts, node_events, &self.uplink.interfaces)
            .await;
    }

    /// Returns a message if the node's IP should be on a local interface, but is not.
    fn address_problem(&self, wanted: &DesiredLinks) -> Option<String> {
        let address = self.inputs.settings.node_ip;
        let links = &self.uplink.interfaces;
        // If no interfaces are known, nothing shows that the address is missing.
        let is_local =
            address.is_loopback() || links.is_empty() || links.iter().any(|link| link.has(address));
        let had_address = self.inputs.had_address.fetch_or(is_local, Relaxed);
        // Behind NAT, the node's IP may rightly be on no interface. NAT is ruled out if the IP was
        // on an interface earlier, or if another node is on one of this machine's network segments.
        let mut peer_ips = wanted.peers.iter().flat_map(|peer| &peer.site.addresses);
        let is_on_local_segment = |ip| links.iter().any(|link| link.is_neighbour_of(ip));
        let must_be_local = had_address || peer_ips.any(|ip| is_on_local_segment(*ip));
        (!is_local && must_be_local)
            .then(|| format!("node IP {address} {ADDRESS_GONE} of the machine"))
    }
}
