//! Puts the nodes of a lab (a test cluster on one machine) behind NAT: each gets its own private
//! network and router, like a machine at home.
//!
//! The routers use the type of NAT that is hardest to traverse: every connection gets a random
//! source port, and no inbound connection is accepted.

use crate::record::{Host, Role, nth};
use ipnet::Ipv4Net;
use std::net::Ipv4Addr;

/// The range of all private networks. It is not routed, so every lab uses the same one.
pub const PRIVATE: &str = "10.208.0.0/18";

/// The router's rules. `eth0` is on the lab's network, and `eth1` on the private one.
pub const RULES: &str = "\
table inet nat {
  chain postrouting { type nat hook postrouting priority srcnat; oifname eth0 masquerade fully-random; }
  chain forward { type filter hook forward priority filter; iifname eth0 ct state != { established, related } drop; }
  chain input { type filter hook input priority filter; iifname eth0 meta l4proto { tcp, udp } ct state new drop; }
}
";

/// The private network behind the router with this address: 10.208.N.0/24 for `router-N`.
pub fn network(router: Ipv4Addr) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(10, 208, number(router), 0), 24)
}

/// Returns the N of `router-N`, whose public address ends in 100 + N.
pub fn number(router: Ipv4Addr) -> u8 {
    router.octets()[3].saturating_sub(100)
}

/// Moves each node to a private network. A new router takes over the node's address, and precedes
/// the node in the list. Both get that public address in their field `nat`.
pub fn put_behind_routers(hosts: Vec<Host>) -> Vec<Host> {
    let with_router = |host: Host| {
        if host.role != Role::Node {
            return vec![host];
        }
        let nat = Some(host.address);
        let router = Host {
            name: format!("router-{}", number(host.address)),
            role: Role::Router,
            address: host.address,
            nat,
        };
        let address = nth(network(host.address), 2);
        vec![
            router,
            Host {
                address,
                nat,
                ..host
            },
        ]
    };
    hosts.into_iter().flat_map(with_router).collect()
}
