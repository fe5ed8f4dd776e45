//! Builds the nftables rules for the pods' host ports, without I/O. Each host port gets a chain
//! that DNATs to the pod. Two maps select the chain: `hostports` by protocol, address and port, and
//! `anyhostports` by protocol and port alone.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use caravel_net::{Family, Port};

use super::picker::{label, translate};
use super::ruleset::{RuleSet, Shared, UdpEndpoints};
use crate::services::machine::NodeProperties;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// The container port's `hostIP`. `None` means every host address of the pod's IP family.
    pub host_ip: Option<IpAddr>,
    /// The port on the host.
    pub port: Port,
    /// The pod's IP and the container's port.
    pub pod: SocketAddr,
}

pub(crate) fn compile(ports: &[HostPort], machine: &NodeProperties, family: Family) -> RuleSet {
    let mut rules = RuleSet::default();
    for HostPort { host_ip, port, pod } in ports {
        if !family.has(pod.ip()) || host_ip.is_some_and(|ip| !family.has(ip)) {
            continue;
        }
        let (protocol, number) = (port.protocol.to_lowercase(), port.number);
        let chain = format!("host/{protocol}/{number}/{}", label(*pod));
        // Record the pod as the port's only valid endpoint, so that conntrack entries for any other
        // endpoint can be deleted.
        if protocol == "udp" {
            let to = SocketAddr::new(host_ip.unwrap_or(family.unspecified()), number);
            let endpoints = UdpEndpoints {
                usable: [*pod].into(),
                ..UdpEndpoints::default()
            };
            rules.udp.insert(to, endpoints.into());
        }
        // Masquerade the pod's connections to its own host port.
        rules.shared.insert(Shared::Hairpin(pod.ip()));
        rules
            .chains
            .insert(chain.clone(), vec![translate(&protocol, *pod)]);
        if host_ip.is_none() {
            rules.element(
                "anyhostports",
                format!("{protocol} . {number}"),
                format!("goto {chain}"),
            );
        }
        // `anyhostports` does not apply to loopback, so a port without a `hostIP` also needs an
        // entry for 127.0.0.1 in `hostports`.
        let ip = host_ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
        // From loopback, only IPv4 can be routed to a pod. A pod must also not take the loopback
        // port of the node's load balancer for the API servers.
        if !ip.is_loopback() || family == Family::V4 && number != machine.api.port() {
            rules.element(
                "hostports",
                format!("{protocol} . {ip} . {number}"),
                format!("goto {chain}"),
            );
        }
    }
    rules
}
