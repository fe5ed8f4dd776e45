//! Finds which of the ports that load balancers, external IPs and Ingresses request are already
//! used by programs on this machine.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use caravel_ingress_rules::traffic::LISTENERS;
use caravel_net::external::INGRESS_PORTS;
use caravel_net::{Port, node};
use caravel_network::listeners::{self, Listeners};
use caravel_network::services::{HostPort, Machine, Usage};
use caravel_privileges::SharedFile;

/// The Ingress proxy records each of its listening sockets in the directory `LISTENERS`, as a file
/// named after the socket's inode. Each proxy process writes two files, and leaves them behind if
/// it is killed, so the number of files to read is limited.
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
    listening: Listeners,
    /// All listening sockets. They are read only while an external IP is an address of this
    /// machine.
    all_listening: Option<Listeners>,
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
        machine: &mut Machine,
        host_ports: &[HostPort],
        run_dir: &Path,
    ) {
        let proxy_files = SharedFile::open(&run_dir.join(LISTENERS))
            .and_then(|directory| std::fs::read_dir(directory.path()));
        let has_proxy = proxy_files.is_ok();
        let external = Vec::from_iter(
            machine
                .own_addresses()
                .filter(|ip| usage.external_ips.contains_key(ip)),
        );
        let has_external_ip = !external.is_empty();
        self.is_watching = has_proxy || has_external_ip || !usage.load_balancer_ports.is_empty();
        let is_stale = has_external_ip != self.all_listening.is_some()
            || self.read_at.is_none_or(|at| at.elapsed() >= PERIOD / 2);
        if is_stale && self.is_watching {
            let files = proxy_files
                .into_iter()
                .flatten()
                .take(MAX_LISTENER_FILES)
                .flatten();
            let proxy_inodes = files
                .filter_map(|file| file.file_name().to_str()?.parse().ok())
                .collect();
            // `read` skips the sockets with the given inodes.
            self.listening = listeners::read(&proxy_inodes);
            self.all_listening = has_external_ip.then(|| listeners::read(&BTreeSet::new()));
            self.read_at = Some(Instant::now());
        }
        // Returns the ports on `addresses` that a socket listens on or a pod has as a host port.
        let taken_ports = |listening: &Listeners, addresses: &[IpAddr]| {
            let mut ports = listening.ports(addresses);
            let is_on_addresses =
                |port: &&HostPort| port.host_ip.is_none_or(|ip| addresses.contains(&ip));
            ports.extend(
                host_ports
                    .iter()
                    .filter(is_on_addresses)
                    .map(|host_port| host_port.port),
            );
            ports
        };
        // List only the ports that something requests, because each change of `machine` rebuilds
        // the Services' rules.
        let is_load_balancer_port = |port: &Port| usage.load_balancer_ports.contains_key(port);
        let is_external_ip_port =
            |port: &Port| has_external_ip && usage.external_ports.contains_key(port);
        let in_use = |addresses: &[IpAddr]| {
            let mut ports = taken_ports(&self.listening, addresses);
            ports.retain(|port| {
                is_load_balancer_port(port) || has_proxy && INGRESS_PORTS.contains(port)
            });
            ports
        };
        machine.ports_in_use = in_use(&machine.addresses);
        for (address, ports) in &mut machine.other_addresses {
            *ports = in_use(&[*address]);
        }
        if let Some(listening) = &self.all_listening {
            for ip in external {
                let without_proxy = taken_ports(&self.listening, &[ip]);
                for port in taken_ports(listening, &[ip])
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
        let pooled = usage
            .pool_addresses
            .keys()
            .filter(|(ip, _)| usage.external_ips.contains_key(ip));
        machine.occupied.pool_addresses = pooled.cloned().collect();
        let node_ports = usage.node_ports.keys().copied();
        machine.occupied.node_ports = node_ports
            .filter(|port| is_load_balancer_port(port) || is_external_ip_port(port))
            .collect();
    }
}

/// Formats the ports in use for the Node's annotation, which tells the control plane about them.
pub(super) fn annotation(ports: &BTreeSet<Port>) -> Option<String> {
    let each = ports.iter().take(node::MAX_PORTS).map(Port::to_string);
    (!ports.is_empty()).then(|| Vec::from_iter(each).join(","))
}
