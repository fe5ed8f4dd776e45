//! Decides which name and addresses a node's serving certificate may have. A *claim* is the name
//! and the addresses that the node requests.
//!
//! A client trusts any certificate that matches the name or address it connects to. So a name or
//! address of a server or a Ready node is signed only for a request from that machine. A source
//! address identifies a machine only if it is that machine's *internal* IP. An *external* IP may
//! belong to a NAT router or a load balancer, with several machines behind it.
//!
//! Behind NAT, several machines can legitimately have the same private address. The certificate
//! then gets a *placeholder* instead: an address in the unroutable `100::/64` that encodes the
//! claimed address (ADR 64). For example, the Ready node n1 has 192.168.1.5, and n2 claims it too:
//!
//! ```text
//! n2's request comes from            result
//! 192.168.1.6, the same subnet       refused, because the address belongs to n1
//! 203.0.113.7, n2's own NAT router   the placeholder 100::c0a8:105
//! ```

use caravel_auth::authority::PEER_DOMAIN;
use ipnet::IpNet;
use std::net::IpAddr;

/// The name and addresses that a node requests.
pub(super) struct Claim<'a> {
    pub node: &'a str,
    /// The node's own address (`node-ip`), then its external IPs.
    pub addresses: &'a [IpAddr],
    /// The node reports that its own address is on one of its interfaces.
    pub is_on_own_interface: bool,
    /// The request's source address.
    pub from: Option<IpAddr>,
    /// The node has presented a valid certificate for the claimed name, rather than a join token or
    /// an expired certificate.
    pub has_valid_certificate: bool,
}

/// The names and addresses that the cluster already uses.
#[derive(Default)]
pub(super) struct InUse {
    /// The servers' names, and their extra TLS SANs.
    pub server_names: Vec<String>,
    /// The addresses on the servers' interfaces.
    pub server_internal_ips: Vec<IpAddr>,
    /// The IPs among the servers' extra TLS SANs, and the external IPs of their Nodes.
    pub server_external_ips: Vec<IpAddr>,
    /// The pod and Service networks.
    pub networks: Vec<IpNet>,
    /// The cluster's DNS domain.
    pub domain: String,
    /// The Ready nodes, with their internal IPs.
    pub node_internal_ips: Vec<(String, Vec<IpAddr>)>,
    /// The Ready nodes, with their external IPs.
    pub node_external_ips: Vec<(String, Vec<IpAddr>)>,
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
pub(super) fn granted(claim: &Claim<'_>, in_use: &InUse) -> Result<Vec<IpAddr>, Refusal> {
    let origin = Origin::of(claim, in_use);
    check_name(claim, &origin, in_use)?;
    granted_addresses(claim, &origin, in_use)
}

/// The machine that a request came from, as far as its source address shows.
struct Origin {
    source_ip: Option<IpAddr>,
    /// The caller is on a server's machine. Such a caller may claim what servers and other nodes
    /// use, because it already has more access than any certificate gives.
    is_server_machine: bool,
}

impl Origin {
    fn of(claim: &Claim<'_>, in_use: &InUse) -> Self {
        let source_ip = claim.from.map(|from| from.to_canonical());
        let is_servers_name = in_use.server_names.iter().any(|other| other == claim.node);
        let is_server_machine = source_ip.is_some_and(|from| {
            // Other machines may be behind the server's router too. So a request from that router
            // counts only if it has a valid certificate with a server's name.
            let is_servers_node_behind_router = claim.has_valid_certificate
                && is_servers_name
                && in_use.server_external_ips.contains(&from);
            from.is_loopback()
                || in_use.server_internal_ips.contains(&from)
                || is_servers_node_behind_router
        });
        Self {
            source_ip,
            is_server_machine,
        }
    }

    /// Whether the caller may act for the machine that has these addresses.
    fn may_act_for(&self, addresses: &[IpAddr]) -> bool {
        self.is_server_machine || self.source_ip.is_some_and(|from| addresses.contains(&from))
    }
}

/// Refuses a name that is reserved, or that belongs to a server or a Ready node on another machine.
fn check_name(claim: &Claim<'_>, origin: &Origin, in_use: &InUse) -> Result<(), Refusal> {
    let name = claim.node;
    let name_is_in = |domain: &str| {
        let rest = name.strip_suffix(domain);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    let (svc, pod) = (
        format!("svc.{}", in_use.domain),
        format!("pod.{}", in_use.domain),
    );
    // The DNS names of Services, pods and Raft peers are reserved too.
    if RESERVED.contains(&name) || ["svc", &svc, &pod, PEER_DOMAIN].into_iter().any(name_is_in) {
        return Err(Refusal::Reserved(name.to_owned()));
    }
    if !origin.is_server_machine && in_use.server_names.iter().any(|other| other == name) {
        return Err(Refusal::ServersName(name.to_owned()));
    }
    // Taking a Ready node's name needs that node's certificate, or a request from its machine.
    let same_name = in_use
        .node_internal_ips
        .iter()
        .find(|(other, _)| other == name);
    if !claim.has_valid_certificate
        && same_name.is_some_and(|(_, addresses)| !origin.may_act_for(addresses))
    {
        return Err(Refusal::Up(name.to_owned()));
    }
    Ok(())
}

/// Returns the addresses for the certificate. For each claimed address, the first row that matches
/// applies:
///
/// ```text
/// the address                                             result
/// is a loopback address                                   left out
/// is unspecified, multicast, or in a cluster's network    refused
/// has no conflict (`find_conflict`)                       signed
/// is claimed as an external IP                            placeholder
/// may be shared (`may_share_own_address`)                 placeholder
/// is any other                                            refused
/// ```
fn granted_addresses(
    claim: &Claim<'_>,
    origin: &Origin,
    in_use: &InUse,
) -> Result<Vec<IpAddr>, Refusal> {
    let mut granted = Vec::new();
    for (index, address) in claim.addresses.iter().map(IpAddr::to_canonical).enumerate() {
        // This is not an error, because nodes of Caravel's first release claim loopback addresses.
        if address.is_loopback() {
            continue;
        }
        if address.is_unspecified() || address.is_multicast() {
            return Err(Refusal::NoMachine(address));
        }
        if let Some(range) = in_use
            .networks
            .iter()
            .find(|range| range.contains(&address))
        {
            return Err(Refusal::Overlap(address, *range));
        }
        // Only the first claimed address is the node's own.
        let is_external = index > 0;
        match find_conflict(claim, origin, in_use, address, is_external) {
            None => granted.push(address),
            // Machines behind one router have the same external IP, so that is never refused.
            Some(_) if is_external || may_share_own_address(claim, origin, in_use, address) => {
                granted.push(caravel_tunnel::placeholder(address));
            }
            Some(conflict) => return Err(conflict),
        }
    }
    Ok(granted)
}

/// Returns `Some` if another machine uses `address`. The caller decides whether to return that
/// refusal, or to sign a placeholder. A request from a server's machine never has a conflict.
fn find_conflict(
    claim: &Claim<'_>,
    origin: &Origin,
    in_use: &InUse,
    address: IpAddr,
    is_external: bool,
) -> Option<Refusal> {
    let is_servers_address = in_use.server_internal_ips.contains(&address)
        || in_use.server_external_ips.contains(&address);
    if is_servers_address && !origin.is_server_machine {
        return Some(Refusal::ServersAddress(address));
    }
    // A request from the claimed address proves that the node has it, whatever other nodes report.
    if origin.may_act_for(&[address]) {
        return None;
    }
    let conflict_among = |nodes: &[(String, Vec<IpAddr>)]| {
        let (owner, _) = nodes
            .iter()
            .find(|(name, addresses)| name != claim.node && addresses.contains(&address))?;
        Some(Refusal::Taken(address, owner.clone()))
    };
    if let Some(conflict) = conflict_among(&in_use.node_internal_ips) {
        return Some(conflict);
    }
    // Another node's external IP conflicts only with a claimed external IP. Any node can list any
    // external IP, which must not block the machine that really has that address.
    if is_external {
        conflict_among(&in_use.node_external_ips)
    } else {
        None
    }
}

/// Whether the node can legitimately have the same own address as another machine: it has the
/// address on an interface, and is either behind NAT, or is the servers' load balancer.
fn may_share_own_address(
    claim: &Claim<'_>,
    origin: &Origin,
    in_use: &InUse,
    address: IpAddr,
) -> bool {
    if !claim.is_on_own_interface {
        return false;
    }
    let Some(from) = origin.source_ip else {
        return false;
    };
    // The load balancer's address is an external IP of the servers. A node on that machine cannot
    // join, but must still be able to renew its certificate. Servers reach it through a tunnel.
    let renews_on_load_balancer = claim.has_valid_certificate
        && from == address
        && in_use.server_external_ips.contains(&address);
    renews_on_load_balancer || is_behind_nat(address, from)
}

/// Whether `address` is private and the request came from another subnet. If the request came from
/// another address in the same subnet, there is no NAT, and `node-ip` is simply wrong.
fn is_behind_nat(address: IpAddr, from: IpAddr) -> bool {
    let (is_private, prefix) = match address {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            // 100.64.0.0/10 is for a carrier's NAT (RFC 6598).
            let is_shared = first == 100 && (64..128).contains(&second);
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
        let in_use = InUse {
            server_internal_ips: vec![ip("10.0.0.1")],
            server_external_ips: vec![ip("192.0.2.1")],
            domain: "cluster.local".into(),
            node_internal_ips: vec![("n1".into(), vec![ip("10.0.0.2"), ip("192.0.2.3")])],
            node_external_ips: vec![("n1".into(), vec![ip("192.0.2.2")])],
            ..InUse::default()
        };
        let list = |text: &str| Vec::from_iter(text.split(' ').map(ip));
        // The columns: the request's source address, the claimed addresses, and the signed ones, or
        // `None` for a refusal. The placeholder of 10.0.0.2 is `100::a00:2`, the address in hex.
        for (from, claimed, expected) in [
            ("198.51.100.9", "10.0.0.9", Some("10.0.0.9")),
            // From another network, the private address of n1 or the server gets a placeholder.
            ("198.51.100.9", "10.0.0.2", Some("100::a00:2")),
            ("198.51.100.9", "10.0.0.1", Some("100::a00:1")),
            // Within the same subnet, there is no NAT.
            ("10.0.0.9", "10.0.0.2", None),
            ("10.0.0.9", "10.0.0.1", None),
            // An address that is not private cannot be behind NAT.
            ("198.51.100.9", "192.0.2.3", None),
            ("198.51.100.9", "192.0.2.1", None),
            // The second claimed address is an external one, here that of n1.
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
                is_on_own_interface: true,
                from: Some(ip(from)),
                has_valid_certificate: false,
            };
            let got = granted(&claim, &in_use).ok();
            assert_eq!(got, expected.map(list), "{claimed} from {from}");
        }
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn a_node_is_granted_only_its_own_name_and_address() {
        let in_use = InUse {
            server_names: vec!["s1".into(), "api.example.com".into()],
            server_internal_ips: vec![ip("192.0.2.1")],
            networks: vec![
                "10.42.0.0/16".parse().unwrap(),
                "10.43.0.0/16".parse().unwrap(),
            ],
            domain: "cluster.local".into(),
            node_internal_ips: vec![
                ("n1".into(), vec![ip("192.0.2.11")]),
                ("s1".into(), vec![ip("192.0.2.1")]),
            ],
            ..InUse::default()
        };
        // The values of `has_valid_certificate`, named after the node's credential.
        const CERTIFICATE: bool = true;
        const TOKEN: bool = false;
        // The results for a claim that is not refused.
        const SIGNED: Result<bool, Refusal> = Ok(true);
        const LEFT_OUT: Result<bool, Refusal> = Ok(false);
        let name = |name: &str| name.to_owned();
        // The columns: the claimed name, the request's source address, the node's credential, the
        // claimed address, and the result.
        for (node, from, has_valid_certificate, address, expected) in [
            ("n9", "192.0.2.19", TOKEN, "192.0.2.19", SIGNED),
            ("n9", "::ffff:192.0.2.19", TOKEN, "192.0.2.19", SIGNED),
            // The machine is on two networks, and calls from its other address.
            ("n9", "198.51.100.9", TOKEN, "192.0.2.19", SIGNED),
            ("n9", "192.0.2.19", TOKEN, "127.0.0.1", LEFT_OUT),
            (
                "localhost",
                "192.0.2.19",
                TOKEN,
                "192.0.2.19",
                Err(Refusal::Reserved(name("localhost"))),
            ),
            (
                "kubernetes",
                "127.0.0.1",
                CERTIFICATE,
                "192.0.2.1",
                Err(Refusal::Reserved(name("kubernetes"))),
            ),
            (
                "web.shop.svc",
                "192.0.2.19",
                TOKEN,
                "192.0.2.19",
                Err(Refusal::Reserved(name("web.shop.svc"))),
            ),
            (
                "a.svc.cluster.local",
                "192.0.2.19",
                TOKEN,
                "192.0.2.19",
                Err(Refusal::Reserved(name("a.svc.cluster.local"))),
            ),
            (
                "m1.cluster.local",
                "192.0.2.19",
                TOKEN,
                "192.0.2.19",
                SIGNED,
            ),
            (
                "server-1.peer.caravel.internal",
                "192.0.2.19",
                TOKEN,
                "192.0.2.19",
                Err(Refusal::Reserved(name("server-1.peer.caravel.internal"))),
            ),
            (
                "api.example.com",
                "192.0.2.19",
                TOKEN,
                "192.0.2.19",
                Err(Refusal::ServersName(name("api.example.com"))),
            ),
            (
                "n9",
                "192.0.2.19",
                TOKEN,
                "192.0.2.1",
                Err(Refusal::ServersAddress(ip("192.0.2.1"))),
            ),
            (
                "n9",
                "192.0.2.19",
                CERTIFICATE,
                "10.43.0.1",
                Err(Refusal::Overlap(ip("10.43.0.1"), in_use.networks[1])),
            ),
            (
                "n9",
                "192.0.2.19",
                CERTIFICATE,
                "0.0.0.0",
                Err(Refusal::NoMachine(ip("0.0.0.0"))),
            ),
            // A node on a server's machine may have that server's name and address.
            ("s1", "127.0.0.1", TOKEN, "192.0.2.1", SIGNED),
            ("s1", "192.0.2.1", TOKEN, "192.0.2.1", SIGNED),
            (
                "s1",
                "192.0.2.19",
                TOKEN,
                "192.0.2.19",
                Err(Refusal::ServersName(name("s1"))),
            ),
            // A node that is up keeps its name and its address; its own machine may join again.
            ("n1", "192.0.2.11", TOKEN, "192.0.2.11", SIGNED),
            (
                "n1",
                "192.0.2.19",
                TOKEN,
                "192.0.2.19",
                Err(Refusal::Up(name("n1"))),
            ),
            // With its own certificate, n1 may call from anywhere.
            ("n1", "198.51.100.1", CERTIFICATE, "192.0.2.11", SIGNED),
            (
                "n9",
                "192.0.2.19",
                CERTIFICATE,
                "192.0.2.11",
                Err(Refusal::Taken(ip("192.0.2.11"), name("n1"))),
            ),
            // The request comes from n1's own machine, which may join under a new name.
            ("n9", "192.0.2.11", TOKEN, "192.0.2.11", SIGNED),
        ] {
            let claim = Claim {
                node,
                addresses: &[ip(address)],
                is_on_own_interface: true,
                from: Some(ip(from)),
                has_valid_certificate,
            };
            let got = granted(&claim, &in_use).map(|addresses| addresses == [ip(address)]);
            assert_eq!(got, expected, "{node} from {from} for {address}");
        }
    }
}
