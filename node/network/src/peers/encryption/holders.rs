//! Decides which node an internal IP belongs to: its *holder*. It does no I/O.
//!
//! A node reports its own addresses, so a false report could divert the traffic that pods send to
//! any machine. A node therefore holds an IP only after the node has answered a WireGuard probe at
//! that IP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::peers::routes::PeerNode;

/// The name of the node that holds each IP.
pub type Holders = BTreeMap<IpAddr, String>;
/// For each node's name, the UDP endpoints at which that node was the last to answer a probe.
pub type Answers = BTreeMap<String, BTreeSet<SocketAddr>>;

/// Computes the new holders. A holder loses an IP only if it stops reporting the IP, or if another
/// node that reports the IP answers there. Losing its WireGuard key or its path is not enough,
/// because traffic must never fall back to clear text.
///
/// A malicious node could answer at another node's IP, through a NodePort that forwards from there
/// to the malicious node. So if several nodes report one IP, only answers on WireGuard's `port`
/// count, because no node forwards that port.
pub fn holders(before: &Holders, nodes: &[PeerNode], answers: &Answers, port: u16) -> Holders {
    let mut claims = BTreeMap::<IpAddr, Vec<&String>>::new();
    for node in nodes {
        for ip in &node.site.addresses {
            claims.entry(*ip).or_default().push(&node.name);
        }
    }
    let holder = |(ip, names): (IpAddr, Vec<&String>)| {
        let is_proof = |at: &SocketAddr| at.ip() == ip && (names.len() == 1 || at.port() == port);
        let has_answered = |name: &&String| {
            answers
                .get(*name)
                .is_some_and(|all| all.iter().any(is_proof))
        };
        let earlier = before.get(&ip).filter(|name| names.contains(name));
        let name = names.iter().copied().find(has_answered).or(earlier)?;
        Some((ip, name.clone()))
    };
    claims.into_iter().filter_map(holder).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_net::node::Site;

    #[test]
    fn a_node_holds_an_address_from_its_first_answer_until_it_stops_reporting_it() {
        const WIREGUARD_PORT: u16 = 1;
        const OTHER_PORT: u16 = 2;
        const NODE_PORT: u16 = 30_000;
        let ip: IpAddr = "192.0.2.2".parse().unwrap();
        // Columns: the earlier holder, the nodes that report the IP (one letter each), the node
        // that answers and its port, and the new holder.
        for (before, claimants, answer, expected) in [
            (None, "a", None, None),
            (None, "a", Some(("a", WIREGUARD_PORT)), Some("a")),
            // Any port counts if only one node reports the IP.
            (None, "a", Some(("a", OTHER_PORT)), Some("a")),
            // `b` answers, but does not report the IP.
            (None, "a", Some(("b", WIREGUARD_PORT)), None),
            (Some("a"), "a", None, Some("a")),
            (Some("a"), "b", None, None),
            // If two nodes report the IP, only WireGuard's port counts.
            (Some("a"), "ba", Some(("b", NODE_PORT)), Some("a")),
            (None, "ba", Some(("b", NODE_PORT)), None),
            (Some("b"), "ba", Some(("a", WIREGUARD_PORT)), Some("a")),
        ] {
            let node = |name: char| PeerNode {
                name: name.into(),
                ranges: "10.42.1.0/24".parse().unwrap(),
                site: Site {
                    addresses: vec![ip],
                    ..Site::default()
                },
                wireguard: None,
            };
            let nodes = Vec::from_iter(claimants.chars().map(node));
            let before = Holders::from_iter(before.map(|name| (ip, name.to_owned())));
            let answers = Answers::from_iter(
                answer.map(|(name, port)| (name.to_owned(), [(ip, port).into()].into())),
            );
            let found = holders(&before, &nodes, &answers, WIREGUARD_PORT);
            assert_eq!(
                found.get(&ip).map(String::as_str),
                expected,
                "{before:?} {claimants} {answer:?}"
            );
        }
    }
}
