//! The rules on the pods' bridge that keep a pod from bypassing its NetworkPolicies. This module
//! does no I/O.
//!
//! The policies are enforced by the *IP filter*, which sees only packets that the host routes. A
//! pod could bypass it by spoofing its source IP, sending frames straight to a neighbour, using
//! IPv6 link-local addresses, or taking over a neighbour's MAC address.
//!
//! A pod is *isolated* if a policy selects it. The rules use these sets:
//!
//! - `ports` has the veth of each pod, and `isolated-ports` has the veth of each isolated pod.
//! - `pods` has the IP of each pod, and `isolated` has the IP of each isolated pod.
//! - `owners` pairs each veth with its pod's IP.
//!
//! Sets and chains for IPv6 have the suffix `6`. A frame that no rule matches is accepted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_net::{Family, number};

use super::LocalNode;
use super::table::Table;
use crate::nftables::syntax::Syntax as _;
use crate::pods::veth_name;

/// The rules for frames that enter the bridge.
const FROM_POD: &[&str] = &[
    // The frame does not come from a pod.
    "iifname != @ports accept",
    // A pod may send ARP only for its own IP. Any other ARP frame is dropped two rules below.
    "ether type arp iifname . arp saddr ip @owners accept",
    "ether type ip6 goto from-pod6",
    "ether type != ip drop",
    // The source IP is spoofed.
    "iifname . ip saddr != @owners drop",
    // This frame is addressed to the gateway, so the host routes and filters it.
    "meta pkttype host accept",
    // Any other frame would reach a neighbour unfiltered, so neither pod may be isolated.
    "iifname @isolated-ports drop",
    "ip daddr @isolated drop",
];

/// The IPv6 rules for a cluster without IPv6, whose pods have only link-local addresses.
const FROM_POD_WITHOUT_IPV6: &[&str] = &["iifname @isolated-ports drop"];

/// The IPv6 rules for frames from pods, in a cluster with IPv6.
const FROM_POD_IPV6: &[&str] = &[
    // The chain `adverts` accepts only advertisements for the pod's own address.
    "icmpv6 type nd-neighbor-advert goto adverts",
    // No pod may act as a router.
    "icmpv6 type { nd-router-advert, nd-redirect } drop",
    // Neighbour discovery is the only use of a link-local source that is allowed.
    "ip6 saddr fe80::/10 icmpv6 type nd-neighbor-solicit accept",
    // The source IP is spoofed or link-local.
    "iifname . ip6 saddr != @owners6 drop",
    "icmpv6 type nd-neighbor-solicit accept",
    // As for IPv4, frames from or to an isolated pod must pass through the gateway.
    "meta pkttype host accept",
    "iifname @isolated-ports drop",
    "ip6 daddr @isolated6 drop",
];

/// The rules for frames that leave the bridge.
const TO_POD: &[&str] = &[
    // The frame does not go to a pod.
    "oifname != @ports accept",
    // Every pod needs address resolution.
    "ether type arp accept",
    "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
    // The frame goes to the pod that has its destination IP.
    "oifname . ip daddr @owners accept",
    "oifname . ip6 daddr @owners6 accept",
    // An isolated pod receives nothing else, such as broadcasts or link-local packets.
    "oifname @isolated-ports drop",
    // The frame is for another pod, whose MAC address this pod may have taken over.
    "ip daddr @pods drop",
    "ip6 daddr @pods6 drop",
];

/// Builds the nftables table of the family `bridge`. `isolated` has the IPs of the pods that an
/// ingress or egress policy selects. The table is empty if the node uses a CNI plugin instead of
/// the built-in pod network.
pub(super) fn table(machine: &LocalNode, isolated: &BTreeSet<IpAddr>) -> Table {
    if !machine.is_builtin {
        return Table::new("bridge");
    }
    let quoted_veth = |uid: &String| format!("\"{}\"", veth_name(uid));
    let pods = machine.pods.iter();
    // This list has a pair of (veth name, IP) for each IP of each pod.
    let veth_ips = Vec::from_iter(
        pods.flat_map(|(uid, (ips, _))| ips.iter().map(move |ip| (quoted_veth(uid), *ip))),
    );
    let isolated_veth_ips = veth_ips.iter().filter(|(_, ip)| isolated.contains(ip));
    let mut table = Table::new("bridge");
    table.add_set(
        "ports",
        "ifname",
        veth_ips.iter().map(|(veth, _)| veth.clone()),
    );
    table.add_set(
        "isolated-ports",
        "ifname",
        isolated_veth_ips.map(|(veth, _)| veth.clone()),
    );
    for (family, suffix) in [(Family::V4, ""), (Family::V6, "6")] {
        let in_family = || veth_ips.iter().filter(|(_, ip)| family.has(*ip));
        let address_type = family.addr();
        let owners = in_family().map(|(veth, ip)| format!("{veth} . {ip}"));
        let isolated_ips = isolated.iter().filter(|ip| family.has(**ip));
        table.add_set(
            &format!("pods{suffix}"),
            address_type,
            in_family().map(|(_, ip)| ip.to_string()),
        );
        table.add_set(
            &format!("owners{suffix}"),
            &format!("ifname . {address_type}"),
            owners,
        );
        table.add_set(
            &format!("isolated{suffix}"),
            address_type,
            isolated_ips.map(IpAddr::to_string),
        );
    }
    // A pod may send neighbour advertisements only for its own address. nft 1.0.6 has no name for
    // the target field, so the field is matched by offset.
    let advert = |(veth, ip): &(String, IpAddr)| {
        format!(
            "iifname {veth} ip6 saddr {{ {ip}, fe80::/10 }} @th,64,128 {:#x} accept",
            number(*ip)
        )
    };
    let adverts = veth_ips.iter().filter(|(_, ip)| ip.is_ipv6()).map(advert);
    table.add_chain("adverts", adverts.chain(["drop".to_owned()]).collect());
    let ipv6 = machine
        .ranges
        .of(Family::V6)
        .map_or(FROM_POD_WITHOUT_IPV6, |_| FROM_POD_IPV6);
    table.add_chain(
        "from-pod6",
        ipv6.iter().map(|rule| (*rule).to_owned()).collect(),
    );
    // The priority puts `from-pod` before br_netfilter, so that the chain sees packets before the
    // Services' DNAT.
    table.add_base_chain("from-pod", "prerouting priority -300", FROM_POD);
    table.add_base_chain("to-pod", "postrouting priority -200", TO_POD);
    table
}
