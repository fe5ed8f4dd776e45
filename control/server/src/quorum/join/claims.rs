//! Decides which name and addresses a node's serving certificate may have. A *claim* is the name
//! and the addresses that the node requests.
//!
//! A client trusts any certificate that matches the name or address it connects to, so a node's
//! certificate must not match a server, a Service or another node. A name or address that belongs
//! to a server or to a Ready node is signed only if the request comes from the machine that it
//! belongs to. Behind NAT, several machines can legitimately have the same private address. The
//! certificate then gets a *placeholder* instead: an address in the unroutable `100::/64` that
//! encodes the claimed address (ADR 64). For example, the Ready node n1 has 192.168.1.5, and n2
//! claims it too:
//!
//! ```text
//! request from 192.168.1.6    refused, because the address belongs to n1
//! request from 203.0.113.7    signed with a placeholder, if n2 has the address on an interface
//! ```
//!
//! A node's external IP or a server's extra TLS SAN may belong to a router in front of several
//! machines. A request from such an address therefore does not prove which machine sent it.

use caravel_auth::authority::PEER_DOMAIN;
use ipnet::IpNet;
use std::net::IpAddr;

/// The name and addresses that a node requests.
pub(super) struct Claim<'a> {
    pub node: &'a str,
    /// The node's own address, then its external ones.
    pub addresses: &'a [IpAddr],
    /// The node reports that its own address is on one of its interfaces.
    pub is_local: bool,
    /// The request's source address.
    pub from: Option<IpAddr>,
    /// The node has presented a valid certificate of this name, rather than a join token or an expired certificate.
    pub has_valid_certificate: bool,
}

/// The names and addresses that the cluster already uses.
#[derive(Default)]
pub(super) struct InUse {
    /// Names and addresses of servers.
    pub names: Vec<String>,
    /// Addresses that are on servers' interfaces.
    pub servers: Vec<IpAddr>,
    /// Other addresses at which servers are reached: SANs, and the external IPs of their Nodes.
    pub aliases: Vec<IpAddr>,
    /// The pod and Service networks.
    pub networks: Vec<IpNet>,
    /// The cluster's DNS domain.
    pub domain: String,
    /// Nodes that are up, with their internal IPs.
    pub nodes: Vec<(String, Vec<IpAddr>)>,
    /// Nodes that are up, with their external IPs.
    pub external: Vec<(String, Vec<IpAddr>)>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("node name {0:?} is reserved: choose another --node-name")]
    Reserved(String),
    #[error(
        "node name {0:?} is a server's, and this is not its machine: choose another --node-name"
    )]
    ServersName(String),
    #[error("{0} is not a valid node address: set --node-ip to an address of this machine")]
    NoMachine(IpAddr),
    #[error(
        "the node's address {0} is inside the cluster's range {1}, so the two networks overlap: set --node-ip to an address outside it, or create the cluster with another cluster-cidr or service-cidr"
    )]
    Overlap(IpAddr, IpNet),
    #[error(
        "{0} is a server's address, and this is not its machine: set --node-ip to an address of this machine"
    )]
    ServersAddress(IpAddr),
    #[error("node {0:?} is up on another machine: choose another --node-name, or stop that one")]
    Up(String),
    #[error(
        "{0} is the address of node {1:?}, which is up: set --node-ip to an address of this machine"
    )]
    Taken(IpAddr, String),
}

impl Refusal {
    /// Whether the refusal resolves itself once the other node is NotReady.
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Up(_) | Self::Taken(..))
    }
}

/// Names under which every server is reached.
const RESERVED: &[&str] = &["localhost", "kubernetes", "kubernetes.default"];

/// Returns the addresses to put into the node's certificate, or the reason why the claim is
/// refused.
pub(super) fn granted(claim: &Claim<'_>, others: &InUse) -> Result<Vec<IpAddr>, Refusal> {
    let name = claim.node;
    let from = claim.from.map(|from| from.to_canonical());
    let is_servers_name = others.names.iter().any(|other| other == name);
    // A caller on a server's machine is trusted, because it already has more access than any
    // certificate gives. The node on a server's machine is also trusted when it renews a valid
    // certificate, even if its request arrives from the address of that server's router.
    let at_server = from.is_some_and(|from| {
        let is_servers_node =
            claim.has_valid_certificate && is_servers_name && others.aliases.contains(&from);
        from.is_loopback() || others.servers.contains(&from) || is_servers_node
    });
    let name_is_in = |domain: &str| {
        let rest = name.strip_suffix(domain);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    let (svc, pod) = (
        format!("svc.{}", others.domain),
        format!("pod.{}", others.domain),
    );
    if RESERVED.contains(&name) || ["svc", &svc, &pod, PEER_DOMAIN].into_iter().any(name_is_in) {
        return Err(Refusal::Reserved(name.to_owned()));
    }
    if !at_server && is_servers_name {
        return Err(Refusal::ServersName(name.to_owned()));
    }
    let is_caller_at =
        |addresses: &[IpAddr]| at_server || from.is_some_and(|from| addresses.contains(&from));
    let same_name = others.nodes.iter().find(|(other, _)| other == name);
    if !claim.has_valid_certificate
        && same_name.is_some_and(|(_, addresses)| !is_caller_at(addresses))
    {
        return Err(Refusal::Up(name.to_owned()));
    }
    let mut granted = Vec::new();
    for (index, address) in claim.addresses.iter().map(IpAddr::to_canonical).enumerate() {
        // Skip loopback addresses, which every machine has. Claiming a loopback address is not an
        // error, because nodes of Caravel's first release do so.
        if address.is_loopback() {
            continue;
        }
        if address.is_unspecified() || address.is_multicast() {
            return Err(Refusal::NoMachine(address));
        }
        if let Some(range) = others
            .networks
            .iter()
            .find(|range| range.contains(&address))
        {
            return Err(Refusal::Overlap(address, *range));
        }
        let is_external = index > 0;
        let is_servers_address =
            others.servers.contains(&address) || others.aliases.contains(&address);
        let conflict = if !at_server && is_servers_address {
            Some(Refusal::ServersAddress(address))
        } else {
            // Another node's external IP conflicts only with a claimed external IP, and not with
            // the claimant's own address. Any node can list any external IP, which must not block
            // the machine that really has that address.
            let external = others.external.iter().filter(|_| is_external);
            let mut nodes = others
                .nodes
                .iter()
                .chain(external)
                .filter(|_| !is_caller_at(&[address]));
            let taken = nodes.find(|(other, all)| other != name && all.contains(&address));
            taken.map(|(other, _)| Refusal::Taken(address, other.clone()))
        };
        // A server's SAN may be the address of another machine, such as a load balancer. A node on
        // that machine may still renew its certificate. The certificate gets a placeholder, and
        // servers then reach the node through a tunnel that the node opens.
        let is_at_alias = claim.has_valid_certificate
            && from == Some(address)
            && others.aliases.contains(&address);
        let is_nat = from.is_some_and(|from| is_behind_nat(address, from));
        let may_be_duplicate = is_external || claim.is_local && (is_nat || is_at_alias);
        match conflict {
            None => granted.push(address),
            Some(_) if may_be_duplicate => granted.push(caravel_tunnel::placeholder(address)),
            Some(refusal) => return Err(refusal),
        }
    }
    Ok(granted)
}

/// Whether `address` is private and the request came from another subnet. If the request came from
/// another address in the same subnet, there is no NAT, and `node-ip` is simply wrong.
fn is_behind_nat(address: IpAddr, from: IpAddr) -> bool {
    let (is_private, prefix) = match address {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            // RFC 6598, for a carrier's NAT.
            let is_shared = first == 100 && second & 0xc0 == 64;
            (address.is_private() || is_shared, 24)
        }
        IpAddr::V6(address) => (address.is_unique_local(), 64),
    };
    is_private && !IpNet::new_assert(address, prefix).contains(&from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_duplicate_address_behind_nat_is_replaced_by_a_placeholder() {
        let others = InUse {
            servers: vec![ip("10.0.0.1")],
            aliases: vec![ip("192.0.2.1")],
            domain: "cluster.local".into(),
            nodes: vec![("n1".into(), vec![ip("10.0.0.2"), ip("192.0.2.3")])],
            external: vec![("n1".into(), vec![ip("192.0.2.2")])],
            ..InUse::default()
        };
        let list = |text: &str| Vec::from_iter(text.split(' ').map(ip));
        // `expected` has the signed addresses, or is `None` for a refusal.
        for (from, claimed, expected) in [
            ("198.51.100.9", "10.0.0.9", Some("10.0.0.9")),
            ("198.51.100.9", "10.0.0.2", Some("100::a00:2")),
            ("198.51.100.9", "10.0.0.1", Some("100::a00:1")),
            ("10.0.0.9", "10.0.0.2", None),
            ("10.0.0.9", "10.0.0.1", None),
            ("198.51.100.9", "192.0.2.3", None),
            ("198.51.100.9", "192.0.2.1", None),
            (
                "10.0.0.9",
                "10.0.0.9 192.0.2.2",
                Some("10.0.0.9 100::c000:202"),
            ),
            ("10.0.0.9", "10.0.0.9 192.0.2.9", Some("10.0.0.9 192.0.2.9")),
            // One router in front of several machines.
            (
                "192.0.2.2",
                "10.0.0.9 192.0.2.2",
                Some("10.0.0.9 192.0.2.2"),
            ),
            (
                "10.0.0.9",
                "10.0.0.9 192.0.2.1",
                Some("10.0.0.9 100::c000:201"),
            ),
        ] {
            let claim = Claim {
                node: "n9",
                addresses: &list(claimed),
                is_local: true,
                from: Some(ip(from)),
                has_valid_certificate: false,
            };
            let got = granted(&claim, &others).ok();
            assert_eq!(got, expected.map(list), "{claimed} from {from}");
        }
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn a_node_is_granted_only_its_own_name_and_address() {
        let others = InUse {
            names: vec!["s1".into(), "api.example.com".into()],
            servers: vec![ip("192.0.2.1")],
            networks: vec![
                "10.42.0.0/16".parse().unwrap(),
                "10.43.0.0/16".parse().unwrap(),
            ],
            domain: "cluster.local".into(),
            nodes: vec![
                ("n1".into(), vec![ip("192.0.2.11")]),
                ("s1".into(), vec![ip("192.0.2.1")]),
            ],
            ..InUse::default()
        };
        let refused = |refusal: Refusal| Err(refusal);
        let name = |name: &str| name.to_owned();
        // `Ok(true)` means that the address is signed, and `Ok(false)` that it is left out.
        for (node, from, has_valid_certificate, address, expected) in [
            ("n9", "192.0.2.19", false, "192.0.2.19", Ok(true)),
            ("n9", "::ffff:192.0.2.19", false, "192.0.2.19", Ok(true)),
            // The machine is on two networks, and calls from its other address.
            ("n9", "198.51.100.9", false, "192.0.2.19", Ok(true)),
            ("n9", "192.0.2.19", false, "127.0.0.1", Ok(false)),
            (
                "localhost",
                "192.0.2.19",
                false,
                "192.0.2.19",
                refused(Refusal::Reserved(name("localhost"))),
            ),
            (
                "kubernetes",
                "127.0.0.1",
                true,
                "192.0.2.1",
                refused(Refusal::Reserved(name("kubernetes"))),
            ),
            (
                "web.shop.svc",
                "192.0.2.19",
                false,
                "192.0.2.19",
                refused(Refusal::Reserved(name("web.shop.svc"))),
            ),
            (
                "a.svc.cluster.local",
                "192.0.2.19",
                false,
                "192.0.2.19",
                refused(Refusal::Reserved(name("a.svc.cluster.local"))),
            ),
            (
                "m1.cluster.local",
                "192.0.2.19",
                false,
                "192.0.2.19",
                Ok(true),
            ),
            (
                "server-1.peer.caravel.internal",
                "192.0.2.19",
                false,
                "192.0.2.19",
                refused(Refusal::Reserved(name("server-1.peer.caravel.internal"))),
            ),
            (
                "api.example.com",
                "192.0.2.19",
                false,
                "192.0.2.19",
                refused(Refusal::ServersName(name("api.example.com"))),
            ),
            (
                "n9",
                "192.0.2.19",
                false,
                "192.0.2.1",
                refused(Refusal::ServersAddress(ip("192.0.2.1"))),
            ),
            (
                "n9",
                "192.0.2.19",
                true,
                "10.43.0.1",
                refused(Refusal::Overlap(ip("10.43.0.1"), others.networks[1])),
            ),
            (
                "n9",
                "192.0.2.19",
                true,
                "0.0.0.0",
                refused(Refusal::NoMachine(ip("0.0.0.0"))),
            ),
            // A node on a server's machine may have that server's name and address.
            ("s1", "127.0.0.1", false, "192.0.2.1", Ok(true)),
            ("s1", "192.0.2.1", false, "192.0.2.1", Ok(true)),
            (
                "s1",
                "192.0.2.19",
                false,
                "192.0.2.19",
                refused(Refusal::ServersName(name("s1"))),
            ),
            // A node that is up keeps its name and its address; its own machine may join again.
            ("n1", "192.0.2.11", false, "192.0.2.11", Ok(true)),
            (
                "n1",
                "192.0.2.19",
                false,
                "192.0.2.19",
                refused(Refusal::Up(name("n1"))),
            ),
            ("n1", "198.51.100.1", true, "192.0.2.11", Ok(true)),
            (
                "n9",
                "192.0.2.19",
                true,
                "192.0.2.11",
                refused(Refusal::Taken(ip("192.0.2.11"), name("n1"))),
            ),
            ("n9", "192.0.2.11", false, "192.0.2.11", Ok(true)),
        ] {
            let claim = Claim {
                node,
                addresses: &[ip(address)],
                is_local: true,
                from: Some(ip(from)),
                has_valid_certificate,
            };
            let got = granted(&claim, &others).map(|addresses| addresses == [ip(address)]);
            assert_eq!(got, expected, "{node} from {from} for {address}");
        }
    }
}
