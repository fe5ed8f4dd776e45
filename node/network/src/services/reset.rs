//! Redirects and resets the TCP connections of pods on unreachable nodes (ADR 89).
//!
//! A reset needs a sequence number that only the surviving end of the connection knows. So that end
//! is sent a forged SYN-ACK, to which it replies with a challenge ACK (RFC 5961). The conntrack
//! entry has been deleted, so the ACK counts as a new flow, and the rule for the set `lost` rejects
//! it with a valid reset.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use caravel_net::Family;
use ipnet::IpNet;

use super::conntrack::{self, TcpFlow, TcpState, Tuple};
use super::outages::{Action, Ranges};
use super::{Catalog, Firewall as _, Machine, Nft, RuleDiff};
use crate::raw;
use crate::syntax::Syntax as _;

/// The pods on a set of unreachable nodes.
pub struct LostPods {
    ranges: Vec<IpNet>,
    /// Pairs of a cluster IP and a lost endpoint of its Service. The endpoint's IP alone proves
    /// nothing, because a tenant can list any address under any node.
    endpoints: BTreeSet<(IpAddr, IpAddr)>,
}

impl LostPods {
    pub fn new(nodes: &Ranges, catalog: &Catalog, machine: &Machine) -> Self {
        let mut endpoints = BTreeSet::new();
        for inputs in catalog.all.values() {
            let spec = inputs.service.iter().flat_map(|service| &service.spec);
            let cluster_ips = spec.flat_map(|spec| spec.cluster_ips.iter().flatten());
            for cluster_ip in cluster_ips.filter_map(|ip| ip.parse().ok()) {
                let lost = inputs.endpoints(Family::of(cluster_ip)).filter(|endpoint| {
                    endpoint
                        .node_name
                        .as_ref()
                        .is_some_and(|node| nodes.contains_key(node))
                });
                endpoints.extend(lost.filter_map(|endpoint| {
                    Some((cluster_ip, endpoint.addresses.first()?.parse().ok()?))
                }));
            }
        }
        let is_remote = |range: &IpNet| {
            let own = machine.gateway(Family::of(range.addr()));
            machine.cluster_cidr.iter().any(|all| all.contains(range))
                && own.is_some_and(|own| !range.contains(&own))
        };
        Self {
            ranges: nodes
                .values()
                .flatten()
                .copied()
                .filter(is_remote)
                .collect(),
            endpoints,
        }
    }

    /// Applies the action, and returns the number of affected connections. A reset changes the
    /// table `caravel`.
    pub fn apply(&self, action: Action) -> io::Result<usize> {
        let state = match action {
            Action::Redirect => TcpState::Connecting,
            Action::Reset | Action::Verify => TcpState::Open,
        };
        let mut survivors = Vec::new();
        conntrack::forget_tcp(|flow| {
            let survivor = self.survivor(flow).filter(|_| flow.state == state);
            survivors.extend(survivor);
            survivor.is_some() && action == Action::Redirect
        })?;
        if action == Action::Reset && !survivors.is_empty() {
            // Add the rule first, or a retransmission would recreate the conntrack entry.
            Nft.apply(&rejection(&survivors))
                .map_err(io::Error::other)?;
            conntrack::forget_tcp(|flow| flow.state == state && self.survivor(flow).is_some())?;
        }
        if action != Action::Redirect {
            challenge(&survivors)?;
        }
        Ok(survivors.len())
    }

    /// If one end of the flow is a lost pod, returns the tuple with which the other end sends.
    fn survivor(&self, flow: &TcpFlow) -> Option<Tuple> {
        let is_lost = |ip: IpAddr| self.ranges.iter().any(|range| range.contains(&ip));
        let server = flow.reply.source.ip();
        if is_lost(server)
            || self
                .endpoints
                .contains(&(flow.original.destination.ip(), server))
        {
            Some(flow.original)
        } else {
            is_lost(flow.original.source.ip()).then_some(flow.reply)
        }
    }
}

fn rejection(survivors: &[Tuple]) -> RuleDiff {
    let destinations = BTreeSet::from_iter(survivors.iter().map(|tuple| tuple.destination.ip()));
    let mut script = String::new();
    for ip in destinations {
        // Adding an element again does not renew its timeout.
        for verb in ["add", "delete", "add"] {
            script += &format!(
                "{verb} element {} caravel lost {{ {ip} }}\n",
                Family::of(ip).ip()
            );
        }
    }
    RuleDiff { script }
}

fn challenge(survivors: &[Tuple]) -> io::Result<()> {
    for family in Family::BOTH {
        let mut tuples = survivors
            .iter()
            .filter(|tuple| family.has(tuple.source.ip()))
            .peekable();
        if tuples.peek().is_some() {
            let socket = raw::socket(family.unspecified(), libc::IPPROTO_RAW.into())?;
            for tuple in tuples {
                // If this fails, the connection is reset when this end next sends.
                let _ = socket.send_to(
                    &syn_ack(tuple.destination, tuple.source),
                    &SocketAddr::new(tuple.source.ip(), 0).into(),
                );
            }
        }
    }
    Ok(())
}

/// Builds a SYN-ACK with its IP header. Conntrack creates no flow for it, so it is not translated.
fn syn_ack(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    const TCP: u8 = 6;
    const LENGTH: u8 = 20;
    const HOPS: u8 = 64;
    let addresses = [raw::octets(from.ip()), raw::octets(to.ip())].concat();
    let mut segment = [0; LENGTH as usize];
    segment[..2].copy_from_slice(&from.port().to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    // The header's length, and the flags.
    segment[12..14].copy_from_slice(&[0x50, 0x12]);
    let checksum = raw::checksum(&[&addresses[..], &[0, TCP, 0, LENGTH], &segment].concat());
    segment[16..18].copy_from_slice(&checksum);
    // The kernel fills in the length and the checksum of an IPv4 header.
    let header: &[u8] = match to {
        SocketAddr::V4(_) => &[0x45, 0, 0, 0, 0, 0, 0, 0, HOPS, TCP, 0, 0],
        SocketAddr::V6(_) => &[0x60, 0, 0, 0, 0, LENGTH, TCP, HOPS],
    };
    [header, &addresses, &segment].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_with_a_lost_pod_have_a_survivor() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let lost = LostPods {
            ranges: vec!["10.42.2.0/24".parse().unwrap()],
            endpoints: [(ip("10.43.0.5"), ip("192.0.2.2"))].into(),
        };
        #[rustfmt::skip] // a table
        let cases = [
            ("through a Service", "10.42.1.2", "10.43.0.6", "10.42.2.2", Some("10.42.1.2")),
            ("from the lost pod", "10.42.2.2", "10.42.1.3", "10.42.1.3", Some("10.42.1.3")),
            ("a living endpoint", "10.42.1.2", "10.43.0.5", "10.42.3.2", None),
            ("a hostNetwork endpoint", "10.42.1.2", "10.43.0.5", "192.0.2.2", Some("10.42.1.2")),
            ("listed only by another Service", "10.42.1.2", "10.43.0.6", "192.0.2.2", None),
            ("between the machines", "192.0.2.1", "192.0.2.2", "192.0.2.2", None),
        ];
        let tuple = |source, destination| Tuple {
            source: (ip(source), 1).into(),
            destination: (ip(destination), 1).into(),
        };
        for (case, client, dialed, server, expected) in cases {
            let flow = TcpFlow {
                original: tuple(client, dialed),
                reply: tuple(server, client),
                state: TcpState::Open,
            };
            assert_eq!(
                lost.survivor(&flow).map(|tuple| tuple.source.ip()),
                expected.map(ip),
                "{case}"
            );
        }
    }
}
