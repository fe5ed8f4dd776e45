//! Finds the ports and addresses that Services request but that are already taken, so that a
//! Service cannot take another's traffic. For example, if a web server listens on port 80 of this
//! machine, a load balancer with port 80 gets no rules here.
//!
//! The results are stored in the [`NodeProperties`] from which the Service rules are built:
//!
//! - `ports_denied_to_balancers` and `unlisted_addresses` get the ports that load balancers must
//!   avoid, because a program or a pod's host port has them.
//! - `occupied` gets the same for external IPs, and also the ports and addresses that the Ingress
//!   proxy or another Service has.
//!
//! A machine's address is *listed* if it is in the Node's status. Others, such as 127.0.0.1, are
//! *unlisted*.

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
    needs_polling: bool,
    /// The listening sockets, except the Ingress proxy's. Load balancers are checked against these,
    /// because the control plane decides whether the proxy or a load balancer gets a port.
    listening_without_proxy: Listeners,
    /// All listening sockets, against which external IPs are checked. They are read only while a
    /// Service has an address of this machine as an external IP.
    listening_with_proxy: Option<Listeners>,
    read_at: Option<Instant>,
}

impl BusyPorts {
    pub fn needs_polling(&self) -> bool {
        self.needs_polling
    }

    /// Records in `machine` which of the Services' `requested` ports and addresses are taken.
    /// Blocks while it reads `/proc`.
    pub fn record_in(
        &mut self,
        requested: &Usage,
        machine: &mut NodeProperties,
        host_ports: &[HostPort],
        run_dir: &Path,
    ) {
        // Step 1: read the listening sockets. To identify its own, the Ingress proxy writes a file
        // for each of them, named after the socket's inode.
        let proxy_files = SharedFile::open(&run_dir.join(LISTENERS))
            .and_then(|directory| std::fs::read_dir(directory.path()));
        // The directory exists if an Ingress proxy has run on this node.
        let has_proxy = proxy_files.is_ok();
        let local_external_ips = Vec::from_iter(
            machine
                .all_addresses()
                .filter(|ip| requested.external_ips.contains_key(ip)),
        );
        let has_local_external_ip = !local_external_ips.is_empty();
        self.needs_polling =
            has_proxy || has_local_external_ip || !requested.load_balancer_ports.is_empty();
        // The lists are stale after half a period, or once `has_local_external_ip` has changed.
        let is_stale = has_local_external_ip != self.listening_with_proxy.is_some()
            || self.read_at.is_none_or(|at| at.elapsed() >= PERIOD / 2);
        if is_stale && self.needs_polling {
            let proxy_inodes = proxy_files.map(inodes_named_in).unwrap_or_default();
            self.read_listeners(&proxy_inodes, has_local_external_ip);
        }
        // Step 2: find the ports that load balancers must avoid. Like the later steps, record only
        // what is requested, because each change of `machine` rebuilds the Services' rules.
        let is_load_balancer_port = |port: &Port| requested.load_balancer_ports.contains_key(port);
        let is_external_ip_port =
            |port: &Port| has_local_external_ip && requested.external_ports.contains_key(port);
        let requested_and_taken = |addresses: &[IpAddr]| {
            let mut ports = taken_ports(&self.listening_without_proxy, host_ports, addresses);
            ports.retain(|port| {
                is_load_balancer_port(port) || (has_proxy && INGRESS_PORTS.contains(port))
            });
            ports
        };
        // A port that is taken on one listed address is denied on all of them. Each unlisted
        // address is judged alone.
        machine.ports_denied_to_balancers = requested_and_taken(&machine.listed_addresses);
        for (address, ports) in &mut machine.unlisted_addresses {
            *ports = requested_and_taken(&[*address]);
        }
        // Step 3: find the ports that external IPs on this machine must avoid. A port that is taken
        // only when the Ingress proxy's sockets are counted belongs to the proxy.
        if let Some(listening_with_proxy) = &self.listening_with_proxy {
            for ip in local_external_ips {
                let program_ports = taken_ports(&self.listening_without_proxy, host_ports, &[ip]);
                for port in taken_ports(listening_with_proxy, host_ports, &[ip])
                    .into_iter()
                    .filter(is_external_ip_port)
                {
                    if program_ports.contains(&port) {
                        machine.occupied.program_ports.insert((ip, port));
                    } else {
                        machine.occupied.ingress_ports.insert((ip, port));
                    }
                }
            }
        }
        // Step 4: find the conflicts among Services. An external IP must not take the pool address
        // of another namespace's load balancer.
        let requested_pool_addresses = requested
            .pool_addresses
            .keys()
            .filter(|(ip, _)| requested.external_ips.contains_key(ip));
        machine.occupied.pool_addresses = requested_pool_addresses.cloned().collect();
        // A load balancer or an external IP must not take another Service's node port.
        let node_ports = requested.node_ports.keys().copied();
        machine.occupied.node_ports = node_ports
            .filter(|port| is_load_balancer_port(port) || is_external_ip_port(port))
            .collect();
    }

    fn read_listeners(&mut self, proxy_inodes: &BTreeSet<u64>, has_local_external_ip: bool) {
        // `read` skips the sockets with the given inodes.
        self.listening_without_proxy = listeners::read(proxy_inodes);
        self.listening_with_proxy =
            has_local_external_ip.then(|| listeners::read(&BTreeSet::new()));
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
