//! The permanent part of the Services' nftables table for one IP family: the maps and chains that
//! exist regardless of any Service. This module does no I/O.
//!
//! The first packet of a connection passes three chains:
//!
//! 1. `dispatch`, in the NAT hooks prerouting and output, looks up the packet's destination, and
//!    continues in the chain that DNATs it to an endpoint.
//! 2. `refuse`, in the filter hooks, rejects or drops a packet that found no endpoint.
//! 3. `postrouting` masquerades. As with kube-proxy, it does so for traffic that leaves the pod
//!    range, reaches a Service from outside that range, or returns to the sending pod.
//!
//! Most rules look the packet up in a map or set, which other modules fill:
//!
//! | Chain | Map or set | Contents |
//! |---|---|---|
//! | `dispatch` | `clusterips` | The cluster IPs. |
//! | `dispatch` | `services` | The Services' addresses, each with a port. |
//! | `dispatch` | `hostports` | The host ports on one address of this machine. |
//! | `dispatch` | `anyhostports` | The host ports on all its addresses, except loopback. |
//! | `dispatch` | `nodeports` | The node ports. |
//! | `refuse` | `lost` | The pods on unreachable nodes whose connections are being reset. |
//! | `refuse` | `refused` | The Services' addresses and ports that have no endpoints. |
//! | `refuse` | `refusedports` | The node ports that have no endpoints. |
//! | `refuse` | `virtualips` | The Services' addresses whose unused ports are rejected. |
//! | `postrouting` | `hairpins` | The local pods that can reach themselves through DNAT. |

use caravel_net::Family;
use caravel_net::node::PROBE_PORT;

use crate::nftables::syntax::Syntax as _;
use crate::services::machine::NodeProperties;

/// Returns the nft commands that create the permanent maps and chains.
pub(crate) fn base(machine: &NodeProperties, family: Family) -> String {
    let Some(pod_cidr) = machine.cluster_cidr.of(family).map(|range| range.trunc()) else {
        return String::new();
    };
    // `ip` is the family's nftables keyword, `ip` or `ip6`.
    let (ip, address_type, dns_ip) = (family.ip(), family.addr(), machine.dns_ip);
    let table = format!("{ip} caravel");
    let (loopback, multicast) = match family {
        Family::V4 => ("127.0.0.0/8", "224.0.0.0/4"),
        Family::V6 => ("::1", "ff00::/8"),
    };
    // The cluster DNS address is assigned to every node, but no host port or node port applies to
    // it. Otherwise such a port could take over the node's DNS server or API load balancer.
    let exempt_dns_ip = match family.has(dns_ip) {
        true => format!("add rule {table} dispatch {ip} daddr {dns_ip} return\n"),
        false => String::new(),
    };
    // Packets to unallocated cluster IPs are dropped, not rejected: the Service may be new, and
    // then the client's retransmission gets through.
    let drop_rule = |range| {
        format!("add rule {table} refuse {ip} daddr {range} fib daddr type != local drop\n")
    };
    let service_ranges = machine
        .service_cidrs
        .iter()
        .filter(|range| machine.proxies_services && family.has(range.addr()));
    let drop_unallocated_ips: String = service_ranges.map(drop_rule).collect();
    // Masquerade the pods' traffic out of the cluster, unless a CNI plugin does that.
    let masquerade_egress = if machine.masquerades_pods {
        format!(
            "add rule {table} postrouting {ip} saddr {pod_cidr} {ip} daddr != {pod_cidr} {ip} daddr != {multicast} fib saddr type != local masquerade fully-random\n"
        )
    } else {
        String::new()
    };
    // This matches a packet of an established connection to a pod on an unreachable node. Such a
    // packet counts as new, because `dataplane/reset.rs` has deleted its conntrack entry, so that
    // `refuse` responds with a TCP reset. `dispatch` must not DNAT the packet: with bridge
    // netfilter, the reset would not be translated back, and the client would ignore it.
    let is_to_lost_pod = format!("tcp flags & (syn | rst) == 0 {ip} daddr @lost");
    let dns_rules = super::dns::rules(machine, family);
    let loopback_rules = super::loopback::rules(machine, family);
    let affinity_maps = super::affinity::permanent_maps(family);
    // The chain `to-masquerade` sets the mark 0x4000, and `postrouting` masquerades the packets
    // that have it. `postrouting` also clears the mark, or a tunnel's outer packet would inherit
    // it.
    //
    // The chain `input` responds to the other nodes' TCP liveness probes on `PROBE_PORT` with a
    // reset, before the host's firewall can drop them (ADR 89).
    //
    // A placeholder on a line of its own stands for zero or more whole commands.
    let mut script = format!(
        "\
add map {table} services {{ type inet_proto . {address_type} . inet_service : verdict; }}
add map {table} hostports {{ type inet_proto . {address_type} . inet_service : verdict; }}
add map {table} anyhostports {{ type inet_proto . inet_service : verdict; }}
add map {table} nodeports {{ type inet_proto . inet_service : verdict; }}
add map {table} refused {{ type inet_proto . {address_type} . inet_service : verdict; }}
add map {table} refusedports {{ type inet_proto . inet_service : verdict; }}
{affinity_maps}\
add set {table} clusterips {{ type {address_type}; }}
add set {table} virtualips {{ type {address_type}; }}
add set {table} lost {{ type {address_type}; timeout 3m; }}
add set {table} hairpins {{ type {address_type} . {address_type}; }}
add chain {table} to-masquerade
add rule {table} to-masquerade meta mark set meta mark or 0x4000
add chain {table} no-endpoint
add rule {table} no-endpoint reject
add chain {table} dispatch
add rule {table} dispatch {is_to_lost_pod} return
{dns_rules}\
add rule {table} dispatch {ip} saddr != {pod_cidr} {ip} daddr @clusterips jump to-masquerade
add rule {table} dispatch meta l4proto . {ip} daddr . th dport vmap @services
{exempt_dns_ip}\
add rule {table} dispatch fib daddr type != local return
add rule {table} dispatch meta l4proto . {ip} daddr . th dport vmap @hostports
{loopback_rules}\
add rule {table} dispatch {ip} daddr {loopback} return
add rule {table} dispatch meta l4proto . th dport vmap @anyhostports
add rule {table} dispatch meta l4proto . th dport vmap @nodeports
add chain {table} prerouting {{ type nat hook prerouting priority dstnat; policy accept; }}
add rule {table} prerouting jump dispatch
add chain {table} output {{ type nat hook output priority -110; policy accept; }}
add rule {table} output jump dispatch
add chain {table} postrouting {{ type nat hook postrouting priority srcnat; policy accept; }}
add rule {table} postrouting meta mark & 0x4000 == 0x4000 meta mark set meta mark xor 0x4000 masquerade fully-random
add rule {table} postrouting ct status dnat {ip} saddr . {ip} daddr @hairpins masquerade fully-random
{masquerade_egress}\
add chain {table} refuse
add rule {table} refuse {is_to_lost_pod} reject with tcp reset
add rule {table} refuse meta l4proto . {ip} daddr . th dport vmap @refused
add rule {table} refuse fib daddr type local meta l4proto . th dport vmap @refusedports
add rule {table} refuse {ip} daddr @virtualips goto no-endpoint
{drop_unallocated_ips}\
add chain {table} forward {{ type filter hook forward priority filter - 10; policy accept; }}
add rule {table} forward ct state new jump refuse
add chain {table} input {{ type filter hook input priority filter - 10; policy accept; }}
add rule {table} input ct state new jump refuse
add rule {table} input tcp dport {PROBE_PORT} {ip} saddr {pod_cidr} {ip} daddr {pod_cidr} reject with tcp reset
add chain {table} localout {{ type filter hook output priority filter - 10; policy accept; }}
add rule {table} localout ct state new jump refuse
"
    );
    // Host ports on loopback need two things. A connection from loopback to a pod is masqueraded,
    // so that the pod can reply. And `martians` drops packets from other links with loopback
    // addresses, which the kernel accepts because the bridge has `route_localnet`.
    if family == Family::V4 {
        script += &format!(
            "\
add rule {table} postrouting ip saddr {loopback} ip daddr {pod_cidr} ct status dnat masquerade fully-random
add chain {table} martians {{ type filter hook prerouting priority raw; policy accept; }}
add rule {table} martians iif != lo ip saddr {loopback} drop
add rule {table} martians iif != lo ip daddr {loopback} drop
"
        );
    }
    script
}
