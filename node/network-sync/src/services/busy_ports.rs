//! Finds the ports that programs on this machine already use, so that a Service cannot take a
//! program's traffic. The node's NAT rules for Services leave those ports alone. Only the ports
//! that load balancers, external IPs and Ingresses request are reported.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use caravel_ingress_rules::traffic::LISTENERS;
use caravel_net::external::INGRESS_PORTS;
use caravel_net::{Port, node};
use caravel_network::listeners::{self, Listeners};
use caravel_network::services::{HostPort, NodeProperties, Usage};
use caravel_privileges::SharedFile;

/// The most files to read from the directory `LISTENERS`, where killed Ingress proxies leave files.
const MAX_LISTENER_FILES: usize = 4096;
/// The polling period. If a program starts to listen on a port that a Service has taken, the
/// Service's rule is removed within this time.
pub(super) const PERIOD: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct BusyPorts {
    /// Whether anything requests ports on this machine, so that they must be polled.
    is_watching: bool,
    /// The listening sockets, except the Ingress proxy's. Those are left out because the control
    /// plane, not the node, decides whether the proxy or a load balancer gets a port.
    listening_without_proxy: Listeners,
    /// All listening sockets. They are read only while an external IP is an address of this
    /// machine.
    listening_with_proxy: Option<Listeners>,
    read_at: Option<Instant>,
}

impl BusyPorts {
    pub fn is_watching(&self) -> bool {
        self.is_watching
    }

    /// Writes the ports in use to `machine`. `usage` lists the ports and addresses that Services
    /// request. Blocks while it reads `/proc`.
    pub fn find(
        &mut self,
        usage: &Usage,
        machine: &mut NodeProperties,
        host_ports: &[HostPort],
        run_dir: &Path,
    ) {
        // The Ingress proxy writes a file for each of its listening sockets, named after the inode.
        let proxy_files = SharedFile::open(&run_dir.join(LISTENERS))
            .and_then(|directory| std::fs::read_dir(directory.path()));
        // The directory exists if an Ingress proxy has run on this node.
        let has_proxy = proxy_files.is_ok();
        let own_external_ips = Vec::from_iter(
            machine
                .own_addresses()
                .filter(|ip| usage.external_ips.contains_key(ip)),
        );
        let has_external_ip = !own_external_ips.is_empty();
        self.is_watching = has_proxy || has_external_ip || !usage.load_balancer_ports.is_empty();
        // Read the sockets again after half a period, or at once if `has_external_ip` has changed.
        let is_stale = has_external_ip != self.listening_with_proxy.is_some()
            || self.read_at.is_none_or(|at| at.elapsed() >= PERIOD / 2);
        if is_stale && self.is_watching {
            let proxy_inodes = proxy_files.map(inodes_named_in).unwrap_or_default();
            self.read_listeners(&proxy_inodes, has_external_ip);
        }
        // List only the ports that something requests, because each change of `machine` rebuilds
        // the Services' rules.
        let is_load_balancer_port = |port: &Port| usage.load_balancer_ports.contains_key(port);
        let is_external_ip_port =
            |port: &Port| has_external_ip && usage.external_ports.contains_key(port);
        let requested_and_taken = |addresses: &[IpAddr]| {
            let mut ports = taken_ports(&self.listening_without_proxy, host_ports, addresses);
            ports.retain(|port| {
                is_load_balancer_port(port) || (has_proxy && INGRESS_PORTS.contains(port))
            });
            ports
        };
        // The Node's own addresses share one set of ports, and each other address has its own.
        machine.ports_in_use = requested_and_taken(&machine.addresses);
        for (address, ports) in &mut machine.other_addresses {
            *ports = requested_and_taken(&[*address]);
        }
        // Record who uses each requested port on this machine's external IPs. A port that is taken
        // only when the Ingress proxy's sockets are counted belongs to the proxy.
        if let Some(listening_with_proxy) = &self.listening_with_proxy {
            for ip in own_external_ips {
                let without_proxy = taken_ports(&self.listening_without_proxy, host_ports, &[ip]);
                for port in taken_ports(listening_with_proxy, host_ports, &[ip])
                    .into_iter()
                    .filter(is_external_ip_port)
                {
                    if without_proxy.contains(&port) {
                        machine.occupied.ports.insert((ip, port));
                    } else {
                        machine.occupied.ingress_ports.insert((ip, port));
                    }
                }
            }
        }
        // Record the load balancers' pool addresses that a Service also requests as an external IP.
        let pooled = usage
            .pool_addresses
            .keys()
            .filter(|(ip, _)| usage.external_ips.contains_key(ip));
        machine.occupied.pool_addresses = pooled.cloned().collect();
        // Record the node ports whose number a load balancer or an external IP also requests.
        let node_ports = usage.node_ports.keys().copied();
        machine.occupied.node_ports = node_ports
            .filter(|port| is_load_balancer_port(port) || is_external_ip_port(port))
            .collect();
    }

    fn read_listeners(&mut self, proxy_inodes: &BTreeSet<u64>, has_external_ip: bool) {
        // `read` skips the sockets with the given inodes.
        self.listening_without_proxy = listeners::read(proxy_inodes);
        self.listening_with_proxy = has_external_ip.then(|| listeners::read(&BTreeSet::new()));
        self.read_at = Some(Instant::now());
    }
}

fn inodes_named_in(directory: std::fs::ReadDir) -> BTreeSet<u64> {
    let files = directory.take(MAX_LISTENER_FILES).flatten();
    files
        .filter_map(|file| file.file_name().to_str()?.parse().ok())
        .collect()
}

/// Returns the ports on `addresses` that a socket listens on or a pod has as a host port.
fn taken_ports(
    listening: &Listeners,
    host_ports: &[HostPort],
    addresses: &[IpAddr],
) -> BTreeSet<Port> {
    let mut ports = listening.ports(addresses);
    for host_port in host_ports {
        if host_port.host_ip.is_none_or(|ip| addresses.contains(&ip)) {
            ports.insert(host_port.port);
        }
    }
    ports
}

/// Formats the ports in use for the Node's annotation, which tells the control plane about them.
pub(super) fn annotation(ports: &BTreeSet<Port>) -> Option<String> {
    let each = ports.iter().take(node::MAX_PORTS).map(Port::to_string);
    (!ports.is_empty()).then(|| Vec::from_iter(each).join(","))
}
