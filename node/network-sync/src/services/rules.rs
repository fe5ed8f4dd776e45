//! Reconciles the nftables rules for Services and host ports. It runs when the cluster changes,
//! when another process changes the rules, and periodically.
//!
//! The [`ServiceProxy`] keeps the rules in the nftables table `caravel`, and builds them from two
//! inputs. Its [`Catalog`] holds the Services and their EndpointSlices. A [`NodeProperties`], named
//! `machine` here, holds the properties of this node and of the cluster's configuration.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use caravel_host::blocking;
use caravel_net::{Cidrs, Port, node};
use caravel_network::announce::Announcements;
use caravel_network::services::{Catalog, Cluster, Connections, DnsPorts, Nft, NodeProperties};
use caravel_network::{Monitor, ServiceProxy};
use caravel_node_state::annotations::Annotations;
use caravel_node_state::changes::{Changed, Changes};
use caravel_node_state::events::Events;
use caravel_node_state::health::{self, Health, Part};
use caravel_node_state::phrases::RULES_NOT_APPLIED;
use caravel_supervisor::busy_for;
use futures::FutureExt;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::announcements;
use super::busy_ports::{self, BusyPorts};
use super::health_ports::HealthPorts;
use super::local::{LocalRules, route_loopback};
use crate::links::encryption::Encryption;
use crate::settings::Settings;
use crate::shared::api_servers::api_endpoints;
use crate::shared::facts::{Facts, publish};
use crate::shared::netlink::Subscription;
use crate::shared::warnings::UnservedObjectsWarning;

/// Changes within this time are applied together.
const DEBOUNCE: Duration = Duration::from_millis(5);
/// The pause after another process has changed the table. The pause limits how often that process
/// can make the node rebuild the table.
const REBUILD_DELAY: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(2);
const TABLE_CHECK_PERIOD: Duration = Duration::from_secs(60);
/// The time after which one reconcile counts as stalled. It is long because the timeout of `nft`
/// grows with the rules, and a large cluster must not make its nodes NotReady.
const STALL_LIMIT: Duration = Duration::from_secs(900);

#[derive(Clone)]
pub(crate) struct ServiceRules {
    pub settings: Arc<Settings>,
    /// The inputs that need no API server, such as this node's addresses and its pods' host ports.
    pub local: LocalRules,
    pub services: Store<Service>,
    pub services_synced: watch::Receiver<bool>,
    pub service_changes: Arc<Changes>,
    pub slices: Store<EndpointSlice>,
    pub slice_changes: Arc<Changes>,
    pub nodes: Store<Node>,
    pub node_changes: Arc<Changes>,
    pub service_cidrs: Store<ServiceCIDR>,
    pub rules_changed: Arc<Notify>,
    /// The observations that the network components publish for each other.
    pub facts: Arc<Facts>,
    /// Publishes the load balancer addresses that the rules serve.
    pub announcements: watch::Sender<Announcements>,
    /// Publishes the ports to which the applied rules send DNS queries.
    pub applied_dns_ports: watch::Sender<Option<DnsPorts>>,
    pub annotations: Annotations,
    pub events: Events,
    pub health: watch::Sender<Health>,
}

/// The loop's state, which is discarded when the component restarts. The first reconcile then
/// replaces the kernel's table in one transaction.
struct State {
    proxy: ServiceProxy<Nft>,
    /// The listeners for the Services' `healthCheckNodePort`.
    health_ports: HealthPorts,
    /// Finds the requested ports that other programs on this node already use.
    busy_ports: BusyPorts,
    machine_ips: MachineIps,
    /// The TCP connections with pods on unreachable nodes.
    connections: Connections,
    /// The warning about Services that the node does not fully serve.
    unserved_warning: UnservedObjectsWarning,
    /// Whether the published load balancer addresses reflect the current Services and Nodes.
    are_announcements_current: bool,
    has_raised_sysctls: bool,
    /// The number of consecutive failed syncs.
    failures: u32,
}

impl ServiceRules {
    pub async fn run(self) {
        let netlink = Subscription::new(Monitor::rules());
        let mut state = self.initial_state();
        let mut table_check_timer = tokio::time::interval(TABLE_CHECK_PERIOD);
        let mut dns_ports = self.local.dns_ports.clone();
        loop {
            if let Some(machine) = self.machine_once_synced() {
                self.reconcile(&mut state, &netlink, machine);
            }
            // While a node is unreachable, the connections to its pods are checked at this
            // interval.
            let outage_period = state.connections.period().filter(|_| state.failures == 0);
            tokio::select! {
                () = self.rules_changed.notified() => sleep(DEBOUNCE).await,
                Ok(()) = dns_ports.changed() => {}
                () = netlink.changed() => {
                    tracing::warn!("another process changed the nftables table `caravel`: restoring it");
                    state.proxy.invalidate();
                    sleep(REBUILD_DELAY).await;
                }
                () = sleep(RETRY * state.failures.min(5)), if state.failures > 0 => {}
                // No event tells that a program has opened a port, so the ports are polled.
                () = sleep(busy_ports::PERIOD), if state.busy_ports.needs_polling() => {}
                () = sleep(outage_period.unwrap_or_default()), if outage_period.is_some() => {}
                _ = table_check_timer.tick() => invalidate_if_table_missing(&mut state.proxy, self.settings.cluster_cidr),
            }
        }
    }

    fn initial_state(&self) -> State {
        // Mark every object as changed. If this component has restarted, its earlier run consumed
        // the changes, and the Services that are missing from the catalog would lose their rules.
        for changes in [
            &self.service_changes,
            &self.slice_changes,
            &self.node_changes,
        ] {
            changes.reset();
        }
        State {
            proxy: ServiceProxy::new(Nft),
            health_ports: HealthPorts::default(),
            busy_ports: BusyPorts::default(),
            machine_ips: MachineIps::default(),
            connections: Connections::default(),
            unserved_warning: UnservedObjectsWarning::default(),
            are_announcements_current: false,
            has_raised_sysctls: false,
            failures: 0,
        }
    }

    /// Returns `None` until all inputs have synced, so that incomplete rules never replace the
    /// previous daemon's.
    fn machine_once_synced(&self) -> Option<NodeProperties> {
        let has_slices = self.slices.wait_until_ready().now_or_never().is_some();
        let has_nodes = matches!(self.nodes.wait_until_ready().now_or_never(), Some(Ok(())));
        if !has_nodes {
            return None;
        }
        let has_services_and_pods = *self.services_synced.borrow() && self.local.pods.are_known();
        let own = self.nodes.get(&ObjectRef::new(&self.settings.name));
        // With WireGuard, some endpoints are reached at their node's bridge address, so wait until
        // the bridge addresses are known.
        let bridge_addresses = self.facts.bridge_addresses.borrow().clone();
        let has_bridge_addresses =
            bridge_addresses.is_some() || !Encryption::was_on(&self.settings);
        (has_services_and_pods && has_slices && has_bridge_addresses).then(|| NodeProperties {
            bridge_addresses: bridge_addresses.unwrap_or_default(),
            service_cidrs: service_ranges(&self.service_cidrs),
            zone: zone(&self.nodes, &self.settings.name),
            ..self.local.machine(own.as_deref())
        })
    }

    fn reconcile(&self, state: &mut State, netlink: &Subscription, mut machine: NodeProperties) {
        let _stall_guard = busy_for(STALL_LIMIT);
        let proxy = &mut state.proxy;
        // Step 1: update the inputs, and sync the rules. If another process has changed the table,
        // the sync must replace the whole table.
        if netlink.drain() {
            proxy.invalidate();
        }
        // Only `host_ports` need rules. The `plugin_ports` are host ports that a CNI plugin maps.
        let (host_ports, plugin_ports) = self.local.host_ports();
        let needs_route_localnet =
            !self.settings.has_plugin_network() && host_ports.iter().any(|port| port.pod.is_ipv4());
        let (sync_result, has_table) = blocking(|| {
            self.update_catalog(&mut proxy.catalog);
            let nodes_changed = !self.node_changes.take().is_empty();
            if nodes_changed || proxy.catalog.has_changed_balancers() {
                state.are_announcements_current = false;
            }
            state.machine_ips.update(self, nodes_changed, &mut machine);
            state.busy_ports.record_in(
                &proxy.catalog.usage,
                &mut machine,
                &[host_ports.as_slice(), &plugin_ports].concat(),
                &self.settings.run_dir,
            );
            // The result is `Ok(true)` if any rule has changed.
            let sync_result = proxy.sync(&machine, &host_ports);
            // After a failed sync, the previous rules may still be in force.
            let has_table =
                sync_result.is_ok() || proxy.tables_exist(machine.cluster_cidr).unwrap_or(false);
            (sync_result, has_table)
        });
        let is_synced = sync_result.is_ok();
        // Conntrack's sysctls exist only once a rule has loaded its module.
        if is_synced && !state.has_raised_sysctls {
            state.has_raised_sysctls = true;
            blocking(caravel_network::tuning::raise_defaults);
        }
        // Step 2: report the Services that are not fully served, and update everything that depends
        // on the rules.
        self.warn_of_unserved_services(state);
        // If the sync has postponed some changes, run again at once.
        if state.proxy.has_backlog() {
            self.rules_changed.notify_one();
        }
        let health_checks = state.proxy.catalog.health_checks(&machine.node);
        if machine.proxies_services {
            state
                .health_ports
                .serve(health_checks, self.settings.listen.ip());
        }
        self.annotations.set(
            node::PORTS_IN_USE,
            busy_ports::annotation(&machine.ports_denied_to_balancers),
        );
        publish(&self.facts.service_ranges, machine.service_cidrs.clone());
        if let Ok(has_new_rules) = sync_result {
            publish(&self.applied_dns_ports, Some(machine.dns_ports));
            // Announcing a load balancer's address draws its traffic to this node. So an address is
            // published for announcing only once its rules are in force.
            self.update_announcements(state);
            let has_reset_connections = self.handle_outages(state, &machine, has_new_rules);
            if has_new_rules || has_reset_connections {
                // Netlink also notifies this node of its own changes. Discard those notifications,
                // or the loop would blame another process and rebuild the table.
                netlink.drain();
            }
        }
        // Host ports on 127.0.0.1 need the sysctl `route_localnet`, which is safe only while the
        // table keeps pods away from the node's loopback addresses.
        blocking(|| route_loopback(&self.settings.bridge, needs_route_localnet && has_table));
        // Step 3: report the node's health.
        state.failures = if is_synced {
            0
        } else {
            state.failures.saturating_add(1)
        };
        let problem = sync_result
            .err()
            .map(|error| format!("{RULES_NOT_APPLIED}: {error}"));
        if let Some(problem) = &problem {
            tracing::warn!("{problem}");
        }
        // The node becomes NotReady only if the sync has failed repeatedly, and there is no table
        // at all. With the previous rules in force the node still works, and one bad Service must
        // not make every node NotReady.
        health::report(
            &self.health,
            Part::Rules,
            problem.filter(|_| !has_table && state.failures > 1),
        );
    }

    /// Gives the catalog the Services and slices that have changed since the last call.
    fn update_catalog(&self, catalog: &mut Catalog) {
        match self.service_changes.take() {
            Changed::All => catalog.replace_services(self.services.state()),
            Changed::Only(names) => {
                for name in names {
                    let service = self
                        .services
                        .get(&ObjectRef::new(&name.name).within(&name.namespace));
                    catalog.set_service(name, service);
                }
            }
        }
        match self.slice_changes.take() {
            Changed::All => catalog.replace_slices(self.slices.state()),
            Changed::Only(names) => {
                for name in names {
                    let slice = self
                        .slices
                        .get(&ObjectRef::new(&name.name).within(&name.namespace));
                    catalog.set_slice(name, slice);
                }
            }
        }
    }

    fn warn_of_unserved_services(&self, state: &mut State) {
        for problem in state.proxy.take_problems() {
            let about = kube::Resource::object_ref(&*problem.service, &());
            self.events.warn(about, problem.reason, problem.message);
        }
        let unserved = state.proxy.unserved();
        let first = unserved.first_key_value();
        state.unserved_warning.set(
            first.map(|(key, why)| format!("Service {key} is not fully served: {why}")),
            unserved.len(),
            "give the Service another address or port, or make its namespace's Services smaller",
        );
    }

    /// Publishes the load balancer addresses that this node may announce, if they are outdated.
    fn update_announcements(&self, state: &mut State) {
        if state.are_announcements_current {
            return;
        }
        let catalog = &state.proxy.catalog;
        let addresses =
            blocking(|| announcements::candidates(catalog, &self.nodes, &self.settings));
        self.announcements.send_if_modified(|current| {
            let is_modified = current.addresses != addresses;
            current.addresses = addresses;
            is_modified
        });
        state.are_announcements_current = true;
    }

    /// Redirects or resets the connections to pods on unreachable nodes. Call it once the rules
    /// avoid those pods. Returns whether it reset any, which changes the nftables table.
    ///
    /// If the traffic shows that such a node is alive, the failure detector is told.
    fn handle_outages(
        &self,
        state: &mut State,
        machine: &NodeProperties,
        has_new_rules: bool,
    ) -> bool {
        let ranges_of = |name: &str| {
            let node = self.nodes.get(&ObjectRef::new(name))?;
            // A CNI plugin may ignore the nodes' ranges.
            let ranges = node::pod_ranges(&node).filter(|_| !self.settings.has_plugin_network());
            Some(ranges.map_or_else(Vec::new, |ranges| ranges.iter().collect()))
        };
        let cluster = Cluster {
            catalog: &state.proxy.catalog,
            machine,
            ranges_of: &ranges_of,
            slices: &|| self.slices.state(),
        };
        let outcome = blocking(|| state.connections.handle_outages(&cluster, has_new_rules));
        self.facts
            .wrongly_unreachable_nodes
            .lock()
            .extend(outcome.alive);
        outcome.has_reset_connections
    }
}

/// The addresses of all Nodes and API servers.
#[derive(Default)]
struct MachineIps {
    api_servers: Vec<SocketAddr>,
    addresses: Arc<BTreeSet<IpAddr>>,
}

impl MachineIps {
    /// Refreshes the addresses, and copies them and the API servers' ports into `machine`.
    fn update(&mut self, rules: &ServiceRules, nodes_changed: bool, machine: &mut NodeProperties) {
        let api_servers = api_endpoints(&rules.slices);
        // Ignore an empty list. A restarting API server removes itself from the endpoints for a
        // moment, and its port must stay reserved meanwhile.
        let servers_changed = !api_servers.is_empty() && api_servers != self.api_servers;
        if servers_changed {
            self.api_servers = api_servers;
        }
        if nodes_changed || servers_changed {
            let mut all: BTreeSet<IpAddr> = self.api_servers.iter().map(SocketAddr::ip).collect();
            for node in rules.nodes.state() {
                all.extend(node::addresses(&node, "InternalIP"));
                all.extend(node::addresses(&node, "ExternalIP"));
            }
            self.addresses = Arc::new(all);
        }
        machine.occupied.machine_ips = self.addresses.clone();
        machine.api_ports = self
            .api_servers
            .iter()
            .map(|server| Port::tcp(server.port()))
            .collect();
    }
}

/// Makes the next reconcile recreate the table if it is missing. The result of `tables_exist` is
/// not needed, because that call itself invalidates the proxy.
fn invalidate_if_table_missing(proxy: &mut ServiceProxy<Nft>, pod_cidrs: Cidrs) {
    let _stall_guard = busy_for(STALL_LIMIT);
    if let Err(error) = blocking(|| proxy.tables_exist(pod_cidrs)) {
        tracing::warn!(%error, "service rules not checked");
    }
}

fn service_ranges(ranges: &Store<ServiceCIDR>) -> BTreeSet<ipnet::IpNet> {
    let all = ranges.state();
    let cidrs = all
        .iter()
        .flat_map(|range| &range.spec)
        .flat_map(|spec| spec.cidrs.iter().flatten());
    cidrs.filter_map(|cidr| cidr.parse().ok()).collect()
}

fn zone(nodes: &Store<Node>, own: &str) -> Option<String> {
    let node = nodes.get(&ObjectRef::new(own))?;
    node.metadata
        .labels
        .as_ref()?
        .get("topology.kubernetes.io/zone")
        .cloned()
}
