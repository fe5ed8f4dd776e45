//! The permanent part of the Services' nftables table for one IP family: the maps and chains that
//! exist regardless of any Service. This module does no I/O.
//!
//! Services and host ports fill the maps and sets. The first packet of a connection then passes
//! three chains:
//!
//! 1. `dispatch`, in the NAT hooks prerouting and output, looks up the packet's destination, and
//!    continues in the chain that DNATs it to an endpoint.
//! 2. `refuse`, in the filter hooks, rejects or drops a packet that found no endpoint.
//! 3. `postrouting` masquerades. As with kube-proxy, it does so for traffic that leaves the pod
//!    range, reaches a Service from outside that range, or returns to the sending pod.

use caravel_net::Family;
use caravel_net::node::PROBE_PORT;

use crate::nftables::syntax::Syntax as _;
use crate::services::machine::NodeProperties;

/// Returns the nft commands that create the permanent maps and chains.
pub(crate) fn base(machine: &NodeProperties, family: Family) -> String {
    let Some(cluster) = machine.cluster_cidr.of(family).map(|range| range.trunc()) else {
        return String::new();
    };
    // `ip` is the nftables keyword of the family, `addr` is its address type, and `t` names the
    // table.
    let (ip, addr, dns) = (family.ip(), family.addr(), machine.dns_ip);
    let t = format!("{ip} caravel");
    let (loopback, multicast) = match family {
        Family::V4 => ("127.0.0.0/8", "224.0.0.0/4"),
        Family::V6 => ("::1", "ff00::/8"),
    };
    // The cluster DNS address is assigned to every node, but no host port or node port applies to
    // it. Otherwise such a port could take over the node's DNS server or API load balancer.
    let exempt_dns = match family.has(dns) {
        true => format!("add rule {t} dispatch {ip} daddr {dns} return\n"),
        false => String::new(),
    };
    // Packets to unallocated cluster IPs are dropped, not rejected: the Service may be new, and
    // then the client's retransmission gets through.
    let drop_rule =
        |range| format!("add rule {t} refuse {ip} daddr {range} fib daddr type != local drop\n");
    let service_ranges = machine
        .service_cidrs
        .iter()
        .filter(|range| machine.proxies_services && family.has(range.addr()));
    let unallocated: String = service_ranges.map(drop_rule).collect();
    // Masquerade the pods' traffic out of the cluster, unless a CNI plugin does that.
    let egress = if machine.masquerades_pods {
        format!(
            "add rule {t} postrouting {ip} saddr {cluster} {ip} daddr != {cluster} {ip} daddr != {multicast} fib saddr type != local masquerade fully-random\n"
        )
    } else {
        String::new()
    };
    // Connections to unreachable nodes, whose addresses are in the set `lost`, get a TCP reset from
    // the chain `refuse`. Their packets must skip DNAT: with bridge netfilter, the reset would not
    // be translated back, and the client would ignore it.
    let is_lost = format!("tcp flags & (syn | rst) == 0 {ip} daddr @lost");
    let dns_rules = super::dns::rules(machine, family);
    let loopback_rules = super::loopback::rules(machine, family);
    let affinity_maps = super::affinity::permanent_maps(family);
    // The rules of `dispatch`, in order:
    //
    // - A packet of a lost connection is left alone, and `dns_rules` translate DNS addresses.
    // - A packet from outside the pod range to a cluster IP is marked for masquerading.
    // - `services` matches a Service's address and port.
    // - The rest applies only to the machine's own addresses. `hostports` matches a host port with
    //   an address, and `loopback_rules` match a node port on 127.0.0.1.
    // - Except on loopback, `anyhostports` and `nodeports` match by protocol and port alone.
    //
    // The rules of `postrouting`:
    //
    // - A packet with the mark 0x4000 is masqueraded. The mark is cleared, because a tunnel's outer
    //   packet would otherwise inherit it.
    // - `hairpins` matches a pod that has reached itself through DNAT.
    //
    // The rules of `refuse`, after the one for lost connections:
    //
    // - `refused` and `refusedports` have the Service ports and node ports without endpoints.
    // - `virtualips` has the cluster IPs and load balancer addresses whose unused ports are
    //   rejected.
    //
    // The chain `input` also answers the other nodes' TCP liveness probes with a reset, before the
    // host's firewall can drop them (ADR 89).
    let mut base = format!(
        "\
add map {t} services {{ type inet_proto . {addr} . inet_service : verdict; }}
add map {t} hostports {{ type inet_proto . {addr} . inet_service : verdict; }}
add map {t} anyhostports {{ type inet_proto . inet_service : verdict; }}
add map {t} nodeports {{ type inet_proto . inet_service : verdict; }}
add map {t} refused {{ type inet_proto . {addr} . inet_service : verdict; }}
add map {t} refusedports {{ type inet_proto . inet_service : verdict; }}
{affinity_maps}add set {t} clusterips {{ type {addr}; }}
add set {t} virtualips {{ type {addr}; }}
add set {t} lost {{ type {addr}; timeout 3m; }}
add set {t} hairpins {{ type {addr} . {addr}; }}
add chain {t} to-masquerade
add rule {t} to-masquerade meta mark set meta mark or 0x4000
add chain {t} no-endpoint
add rule {t} no-endpoint reject
add chain {t} dispatch
add rule {t} dispatch {is_lost} return
{dns_rules}add rule {t} dispatch {ip} saddr != {cluster} {ip} daddr @clusterips jump to-masquerade
add rule {t} dispatch meta l4proto . {ip} daddr . th dport vmap @services
{exempt_dns}add rule {t} dispatch fib daddr type != local return
add rule {t} dispatch meta l4proto . {ip} daddr . th dport vmap @hostports
{loopback_rules}add rule {t} dispatch {ip} daddr {loopback} return
add rule {t} dispatch meta l4proto . th dport vmap @anyhostports
add rule {t} dispatch meta l4proto . th dport vmap @nodeports
add chain {t} prerouting {{ type nat hook prerouting priority dstnat; policy accept; }}
add rule {t} prerouting jump dispatch
add chain {t} output {{ type nat hook output priority -110; policy accept; }}
add rule {t} output jump dispatch
add chain {t} postrouting {{ type nat hook postrouting priority srcnat; policy accept; }}
add rule {t} postrouting meta mark & 0x4000 == 0x4000 meta mark set meta mark xor 0x4000 masquerade fully-random
add rule {t} postrouting ct status dnat {ip} saddr . {ip} daddr @hairpins masquerade fully-random
{egress}add chain {t} refuse
add rule {t} refuse {is_lost} reject with tcp reset
add rule {t} refuse meta l4proto . {ip} daddr . th dport vmap @refused
add rule {t} refuse fib daddr type local meta l4proto . th dport vmap @refusedports
add rule {t} refuse {ip} daddr @virtualips goto no-endpoint
{unallocated}add chain {t} forward {{ type filter hook forward priority filter - 10; policy accept; }}
add rule {t} forward ct state new jump refuse
add chain {t} input {{ type filter hook input priority filter - 10; policy accept; }}
add rule {t} input ct state new jump refuse
add rule {t} input tcp dport {PROBE_PORT} {ip} saddr {cluster} {ip} daddr {cluster} reject with tcp reset
add chain {t} localout {{ type filter hook output priority filter - 10; policy accept; }}
add rule {t} localout ct state new jump refuse
"
    );
    // Host ports on loopback need two things. A connection from loopback to a pod is masqueraded,
    // so that the pod can reply. And `martians` drops packets from other links with loopback
    // addresses, which the kernel accepts because the bridge has `route_localnet`.
    if family == Family::V4 {
        base += &format!(
            "\
add rule {t} postrouting ip saddr {loopback} ip daddr {cluster} ct status dnat masquerade fully-random
add chain {t} martians {{ type filter hook prerouting priority raw; policy accept; }}
add rule {t} martians iif != lo ip saddr {loopback} drop
add rule {t} martians iif != lo ip daddr {loopback} drop
"
        );
    }
    base
}
