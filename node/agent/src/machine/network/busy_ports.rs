//! Which of the ports that load balancers and Ingresses want on the node's addresses the machine uses itself.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use caravel_ingress_rules::traffic::LISTENERS;
use caravel_net::balancer::{self, Mode};
use caravel_net::{Port, node};
use caravel_network::services::{Catalog, HostPort};

/// A program that starts later has its port within this time.
pub(super) const PERIOD: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct BusyPorts {
    wanted: BTreeSet<Port>,
    listening: BTreeSet<Port>,
    read_at: Option<Instant>,
}

impl BusyPorts {
    pub fn is_watching(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Blocks. The Ingress proxy's own sockets do not count: the leader decides between it and a Service.
    pub fn find(
        &mut self,
        catalog: &Catalog,
        addresses: &[IpAddr],
        host_ports: &[HostPort],
        run_dir: &Path,
    ) -> BTreeSet<Port> {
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
            self.listening = caravel_network::listeners::ports(addresses, &inodes);
            self.read_at = Some(Instant::now());
        }
        self.wanted = wanted;
        let on_node =
            (host_ports.iter()).filter(|it| it.host_ip.is_none_or(|ip| addresses.contains(&ip)));
        let used = self
            .listening
            .iter()
            .copied()
            .chain(on_node.map(|it| it.port));
        used.filter(|it| self.wanted.contains(it)).collect()
    }
}

pub(super) fn annotation(ports: &BTreeSet<Port>) -> Option<String> {
    let each = ports.iter().take(node::MAX_PORTS).map(Port::to_string);
    (!ports.is_empty()).then(|| Vec::from_iter(each).join(","))
}
