//! The nftables rules for the pods' host ports. Pure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use caravel_net::{Family, Port};

use super::picker::{label, translate};
use super::ruleset::{RuleSet, Shared, UdpEndpoints};
use crate::services::machine::Machine;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// The container port's `hostIP`. `None` means every host address of the pod's IP family.
    pub host_ip: Option<IpAddr>,
    /// The port on the host.
    pub port: Port,
    pub pod: SocketAddr,
}

pub(crate) fn compile(ports: &[HostPort], machine: &Machine, family: Family) -> RuleSet {
    let mut rules = RuleSet::default();
    for HostPort { host_ip, port, pod } in ports {
        if !family.has(pod.ip()) || host_ip.is_some_and(|ip| !family.has(ip)) {
            continue;
        }
        let (protocol, number) = (port.protocol.to_lowercase(), port.number);
        let chain = format!("host/{protocol}/{number}/{}", label(*pod));
        if protocol == "udp" {
            let to = SocketAddr::new(host_ip.unwrap_or(family.unspecified()), number);
            let endpoints = UdpEndpoints {
                usable: [*pod].into(),
                ..UdpEndpoints::default()
            };
            rules.udp.insert(to, endpoints.into());
        }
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
        // The map `hostports` is for ports on one address. A port without a `hostIP` gets an entry
        // for 127.0.0.1 here too, because the map `anyhostports` does not apply to loopback. On
        // loopback, only IPv4 can be routed to a pod, and the port of the node's API load balancer
        // must stay free.
        let ip = host_ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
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
