//! Counts the ports and external IPs that Services use. The counts are updated as Services change,
//! so that reading a count does not require a scan of all Services.

use std::collections::BTreeMap;
use std::net::IpAddr;

use caravel_net::Port;
use caravel_net::balancer::{self, Mode};
use k8s_openapi::api::core::v1::Service;

use super::reserved;

/// Maps each port or address to the number of its uses.
#[derive(Default)]
pub struct Usage {
    /// The ports of the LoadBalancer Services that are served on the nodes' own addresses.
    pub load_balancer_ports: BTreeMap<Port, usize>,
    pub external_ips: BTreeMap<IpAddr, usize>,
    /// The ports of Services with external IPs.
    pub external_ports: BTreeMap<Port, usize>,
    pub node_ports: BTreeMap<Port, usize>,
    /// The addresses that LoadBalancer Services got from an address pool, each with the Service's
    /// namespace.
    pub pool_addresses: BTreeMap<(IpAddr, String), usize>,
}

impl Usage {
    /// Updates the counts for one Service. `step` is 1 for a Service that is added, and -1 for one
    /// that is removed.
    pub(super) fn count(&mut self, service: &Service, step: isize) {
        // The built-in load balancer sets its condition on each LoadBalancer Service that it
        // handles.
        let is_on_nodes = balancer::is_balanced(service)
            && balancer::condition(service).is_some()
            && Mode::of(service) != Some(Mode::Pool);
        if is_on_nodes {
            count(
                &mut self.load_balancer_ports,
                Port::of_service(service),
                step,
            );
        }
        if Mode::of(service) == Some(Mode::Pool) {
            let namespace = || service.metadata.namespace.clone().unwrap_or_default();
            count(
                &mut self.pool_addresses,
                balancer::addresses(service).map(|ip| (ip, namespace())),
                step,
            );
        }
        let external = external_ips(service);
        if !external.is_empty() {
            let ips = external.iter().filter_map(|ip| ip.parse().ok());
            count(&mut self.external_ips, ips, step);
            count(&mut self.external_ports, Port::of_service(service), step);
        }
        count(&mut self.node_ports, reserved::node_ports(service), step);
    }
}

pub(super) fn external_ips(service: &Service) -> &[String] {
    let spec = service.spec.as_ref();
    spec.and_then(|spec| spec.external_ips.as_deref())
        .unwrap_or_default()
}

fn count<K: Ord>(counts: &mut BTreeMap<K, usize>, keys: impl Iterator<Item = K>, step: isize) {
    for key in keys {
        let uses = counts.remove(&key).unwrap_or(0).saturating_add_signed(step);
        counts.extend((uses > 0).then_some((key, uses)));
    }
}
