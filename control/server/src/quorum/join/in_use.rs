//! Collects the names and addresses of existing nodes in an `InUse`, against which a joining node's
//! *claim* is checked. A claim is the name and the addresses that the joining node wants in its
//! certificate.
//!
//! An internal IP identifies a machine. An external IP may belong to a NAT router, so external IPs
//! are listed separately. The external IPs of a server's Node are called the server's *aliases*.

use super::claims::InUse;
use caravel_store::{Index, Snapshot};
use k8s_openapi::api::core::v1::Node;
use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;

/// The label of a server's Node. It can be trusted, because a node cannot give itself this label.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// Indexes the Ready nodes by name and by each address. Servers with aliases are also indexed under
/// the key [`CONTROL_PLANE`].
static BY_CLAIM: Index<Node> = Index::new(|node| {
    let mut own = InUse::default();
    add_node(&mut own, node);
    let mut terms = Vec::from_iter(own.aliases.first().map(|_| CONTROL_PLANE.to_owned()));
    for (name, addresses) in own.nodes.into_iter().chain(own.external) {
        terms.push(name);
        terms.extend(addresses.iter().map(IpAddr::to_string));
    }
    terms
});

/// Returns the Nodes that a claim can conflict with: the Ready Nodes that have one of `names` or
/// `addresses`, and all servers with aliases.
pub(super) fn conflict_candidates(
    snapshot: &Snapshot,
    names: &[String],
    addresses: &[IpAddr],
) -> Vec<Arc<Node>> {
    let mut terms = [names, &[CONTROL_PLANE.to_owned()]].concat();
    terms.extend(
        addresses
            .iter()
            .map(|address| address.to_canonical().to_string()),
    );
    let mut found = BTreeMap::new();
    for term in &terms {
        let entries = snapshot.lookup(&BY_CLAIM, None, term);
        found.extend(entries.map(|entry| (&entry.key, entry)));
    }
    Vec::from_iter(found.into_values().flat_map(|entry| entry.decode::<Node>()))
}

/// Adds the name and the addresses of `node` to `others`, if the node is Ready. A server's aliases
/// are added in any case.
pub(super) fn add_node(others: &mut InUse, node: &Node) {
    let addresses = |kind: &str| -> Vec<IpAddr> {
        let all = node
            .status
            .iter()
            .flat_map(|status| &status.addresses)
            .flatten();
        let of_kind = all.filter(|entry| entry.type_ == kind);
        of_kind
            .filter_map(|entry| entry.address.parse().ok())
            .collect()
    };
    let labels = node.metadata.labels.as_ref();
    if labels.is_some_and(|labels| labels.contains_key(CONTROL_PLANE)) {
        others.aliases.extend(addresses("ExternalIP"));
    }
    if caravel_net::node::is_ready(node) {
        let name = node.metadata.name.clone().unwrap_or_default();
        others.nodes.push((name.clone(), addresses("InternalIP")));
        others.external.push((name, addresses("ExternalIP")));
    }
}

/// Whether this machine has the address. Connecting a UDP socket sends nothing, but makes the
/// kernel choose a source address. The source equals the destination only if the destination is
/// local.
pub(super) fn is_local(address: IpAddr) -> bool {
    let any = caravel_net::Family::of(address).unspecified();
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket
            .connect((address, 9))
            .and_then(|()| socket.local_addr())
    });
    source.is_ok_and(|source| source.ip() == address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::join::claims::{Claim, granted};
    use serde_json::json;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// The server s1 is behind the router 192.0.2.1, s2 behind 192.0.2.2, and the node n1 behind 192.0.2.9.
    fn cluster() -> InUse {
        let mut others = InUse {
            names: vec!["s1".into(), "s2".into()],
            servers: vec![ip("10.0.1.1"), ip("10.0.2.1")],
            aliases: vec![ip("192.0.2.1")],
            domain: "cluster.local".into(),
            ..InUse::default()
        };
        for (name, labels, internal, external) in [
            ("s2", json!({CONTROL_PLANE: ""}), "10.0.2.1", "192.0.2.2"),
            ("n1", json!({}), "10.0.9.1", "192.0.2.9"),
        ] {
            let addresses = json!([{"type": "InternalIP", "address": internal}, {"type": "ExternalIP", "address": external}]);
            let status = json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]});
            let node = json!({"metadata": {"name": name, "labels": labels}, "status": status});
            add_node(&mut others, &serde_json::from_value(node).unwrap());
        }
        others
    }

    /// Decides a claim that is written as `NAME ADDRESS SOURCE [local] [known]`. `SOURCE` is the
    /// address that the request came from. `local` means that the node has `ADDRESS` on an
    /// interface, and `known` means that it has presented a valid certificate.
    ///
    /// In the result, an address in `100::/64` is a placeholder, which is granted if another
    /// machine has the requested address too. `Up` means that a Ready node has the requested name,
    /// and `Taken` means that a Ready node has the requested address.
    fn outcome(claim: &str) -> String {
        let words = Vec::from_iter(claim.split(' '));
        let claim = Claim {
            node: words[0],
            addresses: &[ip(words[1])],
            from: Some(ip(words[2])),
            is_local: words.contains(&"local"),
            has_valid_certificate: words.contains(&"known"),
        };
        format!("{:?}", granted(&claim, &cluster()))
    }

    #[tokio::test]
    async fn a_claim_reads_only_the_nodes_that_it_can_conflict_with() {
        let store = caravel_store::Store::memory().await.unwrap();
        let executor = caravel_controllers::fake::FakeExecutor::new(store.clone());
        for (name, label, number, ready) in [
            ("a", "x", 1, "True"),
            ("b", "x", 2, "True"),
            ("down", "x", 3, "False"),
            ("server", CONTROL_PLANE, 4, "False"),
        ] {
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {label: ""}}, "status": {
                "addresses": [{"type": "InternalIP", "address": format!("10.0.0.{number}")}, {"type": "ExternalIP", "address": format!("2001:DB8::{number}")}],
                "conditions": [{"type": "Ready", "status": ready}]}});
            executor.put(&node).await.unwrap();
        }
        for (name, address, expected) in [
            ("new", "10.0.0.9", "server"),
            ("down", "10.0.0.3", "server"),
            ("a", "10.0.0.1", "a server"),
            ("b", "::ffff:10.0.0.1", "a b server"),
            ("new", "2001:db8::2", "b server"),
        ] {
            let nodes = conflict_candidates(&store.snapshot(), &[name.to_owned()], &[ip(address)]);
            let names = Vec::from_iter(nodes.iter().flat_map(|node| node.metadata.name.as_deref()));
            assert_eq!(names.join(" "), expected, "{name} at {address}");
        }
    }

    #[test]
    fn a_routers_source_address_does_not_prove_a_nodes_identity() {
        for (claim, expected) in [
            ("n1 10.0.9.2 192.0.2.9 local", "Err(Up"),
            ("n1 10.0.9.1 192.0.2.9 local", "Err(Up"),
            ("n1 10.0.9.1 192.0.2.9 local known", "Ok([10.0.9.1"),
            ("n1 10.0.9.1 10.0.9.1", "Ok([10.0.9.1"),
            ("n1 10.0.1.2 192.0.2.1 local", "Err(Up"),
            ("s1 10.0.1.2 192.0.2.1 local", "Err(ServersName"),
            ("s1 10.0.1.1 192.0.2.1 known", "Ok([10.0.1.1"),
            ("n2 10.0.1.1 192.0.2.1 known", "Err(ServersAddress"),
            ("n2 192.0.2.1 192.0.2.1 local", "Err(ServersAddress"),
            ("n2 192.0.2.1 192.0.2.1 local known", "Ok([100::c000:201"),
            ("n2 192.0.2.2 192.0.2.2 local", "Err(ServersAddress"),
            // n1 lists 192.0.2.9 as its external IP, which does not block another node from using
            // that address.
            ("n2 192.0.2.9 198.51.100.1", "Ok([192.0.2.9"),
        ] {
            let found = outcome(claim);
            assert!(found.starts_with(expected), "{claim}: {found}");
        }
    }

    #[test]
    fn a_duplicate_address_is_accepted_only_if_it_is_on_the_nodes_interface() {
        for (claim, expected) in [
            ("n2 10.0.9.1 10.0.8.1 local", "Ok([100::a00:901"),
            ("n2 10.0.9.1 10.0.8.1", "Err(Taken"),
            ("n2 10.0.9.1 10.0.8.1 known", "Err(Taken"),
            ("n2 10.0.1.1 10.0.8.1", "Err(ServersAddress"),
        ] {
            let found = outcome(claim);
            assert!(found.starts_with(expected), "{claim}: {found}");
        }
    }
}
