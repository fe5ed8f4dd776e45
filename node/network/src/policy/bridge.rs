//! Rules on the pods' bridge, without which a pod could bypass the IP filter: by a forged source IP, by frames sent straight to
//! a neighbour, by IPv6 link-local addresses, or by taking over a neighbour's MAC address. Pure.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::Machine;
use super::table::Table;
use crate::pods::veth_name;

const FROM_POD: &[&str] = &[
    "iifname != @ports accept",
    "ether type arp iifname . arp saddr ip @owners accept",
    "ether type ip6 iifname != @isolated-ports accept",
    "ether type != ip drop",
    "iifname . ip saddr != @owners drop",
    // Addressed to the gateway, so the host routes and filters it.
    "meta pkttype host accept",
    "iifname @isolated-ports drop",
    "ip daddr @isolated drop",
];

const TO_POD: &[&str] = &[
    "oifname != @ports accept",
    "ether type arp accept",
    "oifname . ip daddr @owners accept",
    "oifname @isolated-ports drop",
    "ip daddr @pods drop",
];

/// `isolated` are the pods that a policy selects, in either direction.
pub(super) fn table(machine: &Machine, isolated: &BTreeSet<Ipv4Addr>) -> Table {
    let all = || {
        let pods = machine.pods.iter();
        pods.map(|(uid, (ip, _))| (format!("\"{}\"", veth_name(uid)), *ip))
    };
    let selected = || all().filter(|(_, ip)| isolated.contains(ip));
    let owners = all().map(|(port, ip)| format!("{port} . {ip}"));
    let mut table = Table::new("bridge");
    table.set("ports", "ifname", all().map(|it| it.0));
    table.set("pods", "ipv4_addr", all().map(|it| it.1.to_string()));
    table.set("owners", "ifname . ipv4_addr", owners);
    table.set("isolated-ports", "ifname", selected().map(|it| it.0));
    table.set(
        "isolated",
        "ipv4_addr",
        isolated.iter().map(Ipv4Addr::to_string),
    );
    // Before br_netfilter, which would apply the Services' DNAT first.
    table.base_chain("from-pod", "prerouting priority -300", FROM_POD);
    table.base_chain("to-pod", "postrouting priority -200", TO_POD);
    table
}
