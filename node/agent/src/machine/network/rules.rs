//! Reconciles the packet rules for Services and host ports: when the cluster changes, when another process changes them, and on a timer.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use caravel_host::blocking;
use caravel_net::{Cidrs, Port, node};
use caravel_network::announce::Announcements;
use caravel_network::services::{Catalog, HostPort, Machine, Nft, Occupied};
use caravel_network::{Monitor, ServiceProxy};
use futures::FutureExt;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::{Notify, watch};

use super::announcements;
use super::busy_ports::{self, BusyPorts};
use super::changes::{Changed, Changes};
use super::encryption::Encryption;
use super::kernel::Events;
use crate::context::NodeContext;
use crate::machine::health::{self, Part};
use crate::machine::residents::publish;
use crate::server::service_health::HealthPorts;

/// Changes within this time are one.
const REST: Duration = Duration::from_millis(5);
/// Limits the rate at which another process can make the node rebuild its table.
const SETTLE: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(2);
const PERIOD: Duration = Duration::from_secs(60);
/// SSH, and Raft's default port. Another one is protected while its server listens.
const RESERVED_PORTS: [Port; 2] = [Port::tcp(22), Port::tcp(2380)];

/// Stores filled by watches, and what tells of changes.
pub(crate) struct Cluster {
    pub services: Store<Service>,
    pub slices: Store<EndpointSlice>,
    pub nodes: Store<Node>,
    pub ranges: Store<ServiceCIDR>,
    pub changes: ClusterChanges,
    pub changed: Arc<Notify>,
    /// Gets the load balancer addresses that the rules serve.
    pub announced: watch::Sender<Announcements>,
}

#[derive(Default)]
pub(crate) struct ClusterChanges {
    pub services: Arc<Changes>,
    pub slices: Arc<Changes>,
    pub nodes: Arc<Changes>,
}

impl Cluster {
    /// Passes on the Services and slices that have changed since the last call.
    fn update(&self, catalog: &mut Catalog) {
        match self.changes.services.take() {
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
        match self.changes.slices.take() {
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
}

/// The addresses of all Nodes and API servers.
#[derive(Default)]
struct Machines {
    servers: Vec<SocketAddr>,
    addresses: Arc<BTreeSet<IpAddr>>,
}

impl Machines {
    fn update(&mut self, cluster: &Cluster, nodes_changed: bool, machine: &mut Machine) {
        let servers = super::api_endpoints(&cluster.slices);
        // A restarting server leaves the list for a moment, and its port stays reserved meanwhile.
        let servers_changed = !servers.is_empty() && servers != self.servers;
        if servers_changed {
            self.servers = servers;
        }
        if nodes_changed || servers_changed {
            let mut all: BTreeSet<IpAddr> = self.servers.iter().map(SocketAddr::ip).collect();
            for node in cluster.nodes.state() {
                all.extend(node::addresses(&node, "InternalIP"));
                all.extend(node::addresses(&node, "ExternalIP"));
            }
            self.addresses = Arc::new(all);
        }
        machine.occupied.machines = self.addresses.clone();
        machine.api_ports = self
            .servers
            .iter()
            .map(|server| Port::tcp(server.port()))
            .collect();
    }
}

/// Until the daemon stops.
pub(crate) async fn keep(context: Arc<NodeContext>, cluster: Cluster) {
    let events = Events::new(Monitor::rules());
    let mut proxy = ServiceProxy::new(Nft);
    let mut ports = HealthPorts::default();
    let mut busy = BusyPorts::default();
    let mut timer = tokio::time::interval(PERIOD);
    let mut failures = 0u32;
    let mut is_announced = false;
    let mut machines = Machines::default();
    let mut dns_ports = context.config.residents.dns_ports.subscribe();
    loop {
        if let Some(mut machine) = machine(&context, &cluster) {
            if events.drain() {
                proxy.invalidate();
            }
            let (host_ports, mapped) = host_ports(&context);
            let has_host_ports = !context.config.has_plugin_network()
                && host_ports.iter().any(|it| it.pod.is_ipv4());
            let (result, has_table) = blocking(|| {
                cluster.update(&mut proxy.catalog);
                let nodes_changed = !cluster.changes.nodes.take().is_empty();
                is_announced &= !nodes_changed && !proxy.catalog.has_changed_balancers();
                machines.update(&cluster, nodes_changed, &mut machine);
                busy.find(
                    &proxy.catalog.usage,
                    &mut machine,
                    &[host_ports.as_slice(), &mapped].concat(),
                    &context.config.run_dir,
                );
                let result = proxy.sync(&machine, &host_ports);
                let has_table =
                    result.is_ok() || proxy.check(machine.cluster_cidr).unwrap_or(false);
                (result, has_table)
            });
            for problem in proxy.take_problems() {
                let about = kube::Resource::object_ref(&*problem.service, &());
                context.events.warn(about, problem.reason, problem.message);
            }
            if proxy.has_backlog() {
                cluster.changed.notify_one();
            }
            let checks = proxy.catalog.health_checks(&machine.node);
            if machine.proxies_services {
                ports.serve(checks, context.config.listen.ip());
            }
            context.annotate(
                node::PORTS_IN_USE,
                busy_ports::annotation(&machine.ports_in_use),
            );
            publish(
                &context.network_facts.service_ranges,
                machine.ranges.clone(),
            );
            if result.is_ok() {
                publish(
                    &context.config.residents.translated_to,
                    Some(machine.dns_ports),
                );
            }
            if result.is_ok() && !std::mem::replace(&mut is_announced, true) {
                let new = blocking(|| {
                    announcements::candidates(&proxy.catalog, &cluster.nodes, &context.config)
                });
                (cluster.announced).send_if_modified(|it| {
                    std::mem::replace(&mut it.addresses, new.clone()) != new
                });
            }
            if matches!(result, Ok(true)) {
                // These are the node's own changes.
                events.drain();
            }
            blocking(|| route_loopback(&context.config.bridge, has_host_ports && has_table));
            failures = result.as_ref().map_or(failures.saturating_add(1), |_| 0);
            let problem = result
                .err()
                .map(|error| format!("Service rules cannot be applied: {error}"));
            if let Some(problem) = &problem {
                tracing::warn!("{problem}");
            }
            // With the previous rules in force the node still works, and one bad Service must not make every node NotReady.
            health::report(
                &context.health,
                Part::Rules,
                problem.filter(|_| !has_table && failures > 1),
            );
        }
        tokio::select! {
            () = context.shutdown.cancelled() => return,
            () = cluster.changed.notified() => tokio::time::sleep(REST).await,
            Ok(()) = dns_ports.changed() => {}
            () = events.changed() => {
                tracing::warn!("another process changed the nftables table `caravel`: restoring it");
                proxy.invalidate();
                tokio::time::sleep(SETTLE).await;
            }
            () = tokio::time::sleep(RETRY * failures.min(5)), if failures > 0 => {}
            () = tokio::time::sleep(busy_ports::PERIOD), if busy.is_watching() => {}
            _ = timer.tick() => check(&mut proxy, context.config.cluster_cidr),
        }
    }
}

/// `None` until everything is known: the previous daemon's rules stay until the new ones can be as complete.
fn machine(context: &NodeContext, cluster: &Cluster) -> Option<Machine> {
    let has_slices = cluster.slices.wait_until_ready().now_or_never().is_some();
    cluster.nodes.wait_until_ready().now_or_never()?.ok()?;
    let known = *context.services_known.borrow() && context.pods.are_known();
    let own = cluster.nodes.get(&ObjectRef::new(&context.config.name));
    let bridge_addresses = context.network_facts.bridge_addresses.borrow().clone();
    let has_paths = bridge_addresses.is_some() || !Encryption::was_on(&context.config);
    (known && has_slices && has_paths).then(|| Machine {
        bridge_addresses: bridge_addresses.unwrap_or_default(),
        ranges: service_ranges(&cluster.ranges),
        zone: zone(&cluster.nodes, &context.config.name),
        ..local_machine(context, own.as_deref())
    })
}

/// Applies the rules that need no server: masquerading and host ports.
pub(super) fn sync_local(
    context: &NodeContext,
    proxy: &mut ServiceProxy<Nft>,
) -> anyhow::Result<()> {
    let (host_ports, _) = host_ports(context);
    proxy.sync(&local_machine(context, None), &host_ports)?;
    route_loopback(
        &context.config.bridge,
        host_ports.iter().any(|port| port.pod.is_ipv4()),
    );
    Ok(())
}

fn local_machine(context: &NodeContext, own: Option<&Node>) -> Machine {
    let external = own.iter().flat_map(|it| node::addresses(it, "ExternalIP"));
    let assigned = own.and_then(node::pod_ranges);
    Machine {
        addresses: context.config.node_ips().chain(external).collect(),
        ports_in_use: BTreeSet::new(),
        reserved_ports: RESERVED_PORTS
            .into_iter()
            .chain([
                Port::tcp(context.config.listen.port()),
                Port::udp(context.config.vxlan_port),
            ])
            .chain(
                (*context.network_facts.encrypts.borrow())
                    .then(|| Port::udp(context.config.wireguard_port)),
            )
            .collect(),
        api_ports: BTreeSet::new(),
        occupied: Occupied::default(),
        bridge_addresses: Arc::default(),
        other_addresses: (context.network_facts.other_addresses.borrow().iter())
            .map(|address| (*address, BTreeSet::new()))
            .collect(),
        pod_ranges: if context.config.has_plugin_network() {
            *context.network_facts.gateway_ranges.borrow()
        } else {
            assigned.or_else(|| Some(context.network.borrow().as_ref()?.ranges()))
        },
        masquerades_pods: !context.config.has_plugin_network(),
        proxies_services: context.config.cni.services,
        dns_ports: *context.config.residents.dns_ports.borrow(),
        ranges: BTreeSet::new(),
        zone: None,
        node: context.config.name.clone(),
        cluster_cidr: context.config.cluster_cidr,
        dns_ip: context.config.cluster_dns,
        api: context.config.api_for_pods,
    }
}

/// Lets packets from and to the loopback range cross the bridge, only while a host port needs it and the rules guard it.
fn route_loopback(bridge: &str, enabled: bool) {
    let name = format!("net.ipv4.conf.{bridge}.route_localnet");
    if let Err(error) = caravel_network::sysctl::set(&name, if enabled { "1" } else { "0" })
        && enabled
    {
        tracing::warn!(%error, "host ports are not reachable on loopback");
    }
}

fn check(proxy: &mut ServiceProxy<Nft>, pods: Cidrs) {
    if let Err(error) = blocking(|| proxy.check(pods)) {
        tracing::warn!(%error, "service rules not checked");
    }
}

/// Host ports of the pods that have an address and have not ended: those that need rules, and those that a CNI plugin maps.
fn host_ports(context: &NodeContext) -> (Vec<HostPort>, Vec<HostPort>) {
    let (mut own, mut mapped) = (BTreeSet::new(), BTreeSet::new());
    for view in context.pods.list() {
        let over = view
            .pod
            .status
            .as_ref()
            .and_then(|s| s.phase.as_deref())
            .is_some_and(|p| matches!(p, "Succeeded" | "Failed"));
        let spec = view.pod.spec.as_ref();
        if over || spec.and_then(|s| s.host_network) == Some(true) {
            continue;
        }
        let ports = if context.cni.was_given(&view.uid, super::cni::PORT_MAPPINGS) {
            &mut mapped
        } else {
            &mut own
        };
        ports.extend(
            view.ip
                .iter()
                .chain(&view.second_ip)
                .flat_map(|ip| of_pod(&view.pod, *ip)),
        );
    }
    (Vec::from_iter(own), Vec::from_iter(mapped))
}

fn of_pod(pod: &Pod, pod_ip: IpAddr) -> Vec<HostPort> {
    let containers = pod.spec.iter().flat_map(caravel_pod::spec::long_running);
    let ports = containers.flat_map(|c| c.ports.iter().flatten());
    ports
        .filter_map(|port| {
            let host_ip = port
                .host_ip
                .as_deref()
                .and_then(|ip| ip.parse::<IpAddr>().ok());
            Some(HostPort {
                host_ip: host_ip.filter(|ip| !ip.is_unspecified()),
                port: Port::new(port.protocol.as_deref(), port.host_port?)?,
                pod: SocketAddr::new(pod_ip, u16::try_from(port.container_port).ok()?),
            })
        })
        .collect()
}

fn service_ranges(ranges: &Store<ServiceCIDR>) -> BTreeSet<ipnet::IpNet> {
    let all = ranges.state();
    let written = all
        .iter()
        .flat_map(|range| &range.spec)
        .flat_map(|spec| spec.cidrs.iter().flatten());
    written.filter_map(|cidr| cidr.parse().ok()).collect()
}

fn zone(nodes: &Store<Node>, own: &str) -> Option<String> {
    let node = nodes.get(&ObjectRef::new(own))?;
    node.metadata
        .labels
        .as_ref()?
        .get("topology.kubernetes.io/zone")
        .cloned()
}
