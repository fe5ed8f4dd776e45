//! The rules on the pods' bridge that keep a pod from bypassing the IP filter: by spoofing its
//! source IP, sending frames straight to a neighbour, using IPv6 link-local addresses, or taking
//! over a neighbour's MAC address. Pure.
//!
//! The NetworkPolicies themselves are enforced by the IP filter, which sees only packets that the
//! host routes. A pod is *isolated* if a policy selects it. The rules here use these sets:
//!
//! - `ports` has the veth of each pod, and `isolated-ports` has the veth of each isolated pod.
//! - `pods` has the IP of each pod, and `isolated` has the IP of each isolated pod.
//! - `owners` pairs each veth with its pod's IP.
//!
//! Sets and chains for IPv6 have the suffix `6`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_net::{Family, number};

use super::Machine;
use super::table::Table;
use crate::nftables::syntax::Syntax as _;
use crate::pods::veth_name;

const FROM_POD: &[&str] = &[
    "iifname != @ports accept",
    "ether type arp iifname . arp saddr ip @owners accept",
    "ether type ip6 goto from-pod6",
    "ether type != ip drop",
    "iifname . ip saddr != @owners drop",
    // This frame is addressed to the gateway, so the host routes and filters it.
    "meta pkttype host accept",
    "iifname @isolated-ports drop",
    "ip daddr @isolated drop",
];

/// The IPv6 rules for a cluster without IPv6, whose pods have only link-local addresses.
const FROM_POD_WITHOUT_IPV6: &[&str] = &["iifname @isolated-ports drop"];

const FROM_POD_IPV6: &[&str] = &[
    "icmpv6 type nd-neighbor-advert goto adverts",
    "icmpv6 type { nd-router-advert, nd-redirect } drop",
    "ip6 saddr fe80::/10 icmpv6 type nd-neighbor-solicit accept",
    "iifname . ip6 saddr != @owners6 drop",
    "icmpv6 type nd-neighbor-solicit accept",
    "meta pkttype host accept",
    "iifname @isolated-ports drop",
    "ip6 daddr @isolated6 drop",
];

const TO_POD: &[&str] = &[
    "oifname != @ports accept",
    "ether type arp accept",
    "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
    "oifname . ip daddr @owners accept",
    "oifname . ip6 daddr @owners6 accept",
    "oifname @isolated-ports drop",
    "ip daddr @pods drop",
    "ip6 daddr @pods6 drop",
];

/// Builds the nftables table of the family `bridge`. `isolated` has the IPs of the pods that an
/// ingress or egress policy selects. The table is empty if the node uses a CNI plugin instead of
/// the built-in pod network.
pub(super) fn table(machine: &Machine, isolated: &BTreeSet<IpAddr>) -> Table {
    if !machine.is_builtin {
        return Table::new("bridge");
    }
    let port = |uid: &String| format!("\"{}\"", veth_name(uid));
    let pods = machine.pods.iter();
    // This list has a pair of (veth name, IP) for each IP of each pod.
    let all =
        Vec::from_iter(pods.flat_map(|(uid, (ips, _))| ips.iter().map(move |ip| (port(uid), *ip))));
    let selected = all.iter().filter(|(_, ip)| isolated.contains(ip));
    let mut table = Table::new("bridge");
    table.set("ports", "ifname", all.iter().map(|pod| pod.0.clone()));
    table.set(
        "isolated-ports",
        "ifname",
        selected.map(|pod| pod.0.clone()),
    );
    for (family, suffix) in [(Family::V4, ""), (Family::V6, "6")] {
        let in_family = || all.iter().filter(|pod| family.has(pod.1));
        let address_type = family.addr();
        let owners = in_family().map(|(port, ip)| format!("{port} . {ip}"));
        let selected = isolated.iter().filter(|ip| family.has(**ip));
        table.set(
            &format!("pods{suffix}"),
            address_type,
            in_family().map(|pod| pod.1.to_string()),
        );
        table.set(
            &format!("owners{suffix}"),
            &format!("ifname . {address_type}"),
            owners,
        );
        table.set(
            &format!("isolated{suffix}"),
            address_type,
            selected.map(IpAddr::to_string),
        );
    }
    // A pod may send neighbour advertisements only for its own address. nft 1.0.6 has no name for
    // the target field, so the field is matched by offset.
    let advert = |(port, ip): &(String, IpAddr)| {
        format!(
            "iifname {port} ip6 saddr {{ {ip}, fe80::/10 }} @th,64,128 {:#x} accept",
            number(*ip)
        )
    };
    let adverts = all.iter().filter(|pod| pod.1.is_ipv6()).map(advert);
    table.chain("adverts", adverts.chain(["drop".to_owned()]).collect());
    let ipv6 = machine
        .ranges
        .of(Family::V6)
        .map_or(FROM_POD_WITHOUT_IPV6, |_| FROM_POD_IPV6);
    table.chain(
        "from-pod6",
        ipv6.iter().map(|rule| (*rule).to_owned()).collect(),
    );
    // The priority puts `from-pod` before br_netfilter, so that the chain sees packets before the
    // Services' DNAT.
    table.base_chain("from-pod", "prerouting priority -300", FROM_POD);
    table.base_chain("to-pod", "postrouting priority -200", TO_POD);
    table
}
