//! Which of the ports that load balancers and Ingresses want on the node's addresses the machine uses itself.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use caravel_ingress_rules::traffic::LISTENERS;
use caravel_net::balancer::{self, Mode};
use caravel_net::{Port, node};
use caravel_network::listeners::{self, Listeners};
use caravel_network::services::{Catalog, HostPort, Machine};

/// A program that starts later has its port within this time.
pub(super) const PERIOD: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct BusyPorts {
    wanted: BTreeSet<Port>,
    listening: Listeners,
    read_at: Option<Instant>,
}

impl BusyPorts {
    pub fn is_watching(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Fills in the machine's ports in use. Blocks. The Ingress proxy's own sockets do not count: the leader decides between it and a Service.
    pub fn find(
        &mut self,
        catalog: &Catalog,
        machine: &mut Machine,
        host_ports: &[HostPort],
        run_dir: &Path,
    ) {
        let services = catalog.balancers().map(|it| it.0);
        let on_nodes = services
            .filter(|it| balancer::condition(it).is_some() && Mode::of(it) != Some(Mode::Pool));
        let mut wanted: BTreeSet<Port> = on_nodes.flat_map(Port::of_service).collect();
        let proxy = std::fs::read_dir(run_dir.join(LISTENERS));
        wanted.extend(proxy.iter().flat_map(|_| [Port::tcp(80), Port::tcp(443)]));
        let is_stale =
            wanted != self.wanted || self.read_at.is_none_or(|at| at.elapsed() >= PERIOD / 2);
        if is_stale && !wanted.is_empty() {
            let files = proxy.into_iter().flatten().flatten();
            let inodes = files
                .filter_map(|it| it.file_name().to_str()?.parse().ok())
                .collect();
            self.listening = listeners::read(&inodes);
            self.read_at = Some(Instant::now());
        }
        self.wanted = wanted;
        let in_use = |addresses: &[IpAddr]| {
            let mut ports = self.listening.ports(addresses);
            let is_there = |port: &&HostPort| port.host_ip.is_none_or(|ip| addresses.contains(&ip));
            ports.extend(
                host_ports
                    .iter()
                    .filter(is_there)
                    .map(|host_port| host_port.port),
            );
            ports.retain(|port| self.wanted.contains(port));
            ports
        };
        machine.ports_in_use = in_use(&machine.addresses);
        for (address, ports) in &mut machine.other_addresses {
            *ports = in_use(&[*address]);
        }
    }
}

pub(super) fn annotation(ports: &BTreeSet<Port>) -> Option<String> {
    let each = ports.iter().take(node::MAX_PORTS).map(Port::to_string);
    (!ports.is_empty()).then(|| Vec::from_iter(each).join(","))
}
