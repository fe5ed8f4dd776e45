//! Collects the names and addresses that existing nodes use. A joining node's *claim*, the name and
//! addresses that it wants in its certificate, is checked against them.
//!
//! An internal IP identifies a machine. An external IP may belong to a NAT router, so external IPs
//! are listed separately.

use super::claims::InUse;
use caravel_store::{Index, Snapshot};
use k8s_openapi::api::core::v1::Node;
use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;

/// The label of a server's Node. It can be trusted, because a node cannot give itself this label.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// Indexes the Ready nodes by name and by each address. A server's Node with an external IP is also
/// indexed under the key [`CONTROL_PLANE`].
static BY_NAME_AND_ADDRESS: Index<Node> = Index::new(|node| {
    let mut used_by_node = InUse::default();
    add_node(&mut used_by_node, node);
    let mut keys = Vec::new();
    if !used_by_node.server_external_ips.is_empty() {
        keys.push(CONTROL_PLANE.to_owned());
    }
    for (name, addresses) in used_by_node
        .node_internal_ips
        .into_iter()
        .chain(used_by_node.node_external_ips)
    {
        keys.push(name);
        keys.extend(addresses.iter().map(IpAddr::to_string));
    }
    keys
});

/// Returns the Nodes that a claim can conflict with: the Ready Nodes that have one of `names` or
/// `addresses`, and all servers' Nodes with external IPs. The latter are always needed, because a
/// request's source address is compared with those IPs too.
pub(super) fn conflict_candidates(
    snapshot: &Snapshot,
    names: &[String],
    addresses: &[IpAddr],
) -> Vec<Arc<Node>> {
    let mut keys = names.to_vec();
    keys.push(CONTROL_PLANE.to_owned());
    keys.extend(
        addresses
            .iter()
            .map(|address| address.to_canonical().to_string()),
    );
    // A Node can match several keys, so the map removes duplicates.
    let mut found = BTreeMap::new();
    for key in &keys {
        let entries = snapshot.lookup(&BY_NAME_AND_ADDRESS, None, key);
        found.extend(entries.map(|entry| (&entry.key, entry)));
    }
    Vec::from_iter(found.into_values().flat_map(|entry| entry.decode::<Node>()))
}

/// Adds the name and the addresses of `node` to `in_use`, if the node is Ready. A server's external
/// IPs are added in any case.
pub(super) fn add_node(in_use: &mut InUse, node: &Node) {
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
        in_use.server_external_ips.extend(addresses("ExternalIP"));
    }
    if caravel_net::node::is_ready(node) {
        let name = node.metadata.name.clone().unwrap_or_default();
        in_use
            .node_internal_ips
            .push((name.clone(), addresses("InternalIP")));
        in_use
            .node_external_ips
            .push((name, addresses("ExternalIP")));
    }
}

/// Whether this machine has the address. Connecting a UDP socket sends nothing, but makes the
/// kernel choose a source address. The source equals the destination only if the destination is
/// local.
pub(super) fn is_on_this_machine(address: IpAddr) -> bool {
    /// The port of the discard service. Any other would do too.
    const PORT: u16 = 9;
    let unspecified = caravel_net::Family::of(address).unspecified();
    let source = UdpSocket::bind((unspecified, 0)).and_then(|socket| {
        socket
            .connect((address, PORT))
            .and_then(|()| socket.local_addr())
    });
    source.is_ok_and(|source| source.ip() == address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::join::claims::{Claim, Refusal, granted};
    use serde_json::json;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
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
        // Each row has a claimed name and address, and the names of the candidates. The server has
        // an external IP, so it is always a candidate, even though it is not Ready.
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

    // The remaining tests pass the Nodes that `add_node` has collected to `granted`. Its rules:
    //
    // - The name or address of a server or a Ready node is refused, unless the request comes from
    //   that machine. A router's source address does not prove that.
    // - If two machines can legitimately share an address, as behind NAT, the certificate gets an
    //   unroutable *placeholder* instead. It then cannot be used to pose as the other machine.
    //
    // The cluster has the servers s1 and s2, and the Ready node n1. Each is behind its own router.
    const S1: &str = "10.0.1.1";
    const S1_ROUTER: &str = "192.0.2.1";
    const S2: &str = "10.0.2.1";
    const S2_ROUTER: &str = "192.0.2.2";
    const N1: &str = "10.0.9.1";
    const N1_ROUTER: &str = "192.0.2.9";

    fn cluster() -> InUse {
        let mut in_use = InUse {
            server_names: vec!["s1".into(), "s2".into()],
            server_internal_ips: vec![ip(S1), ip(S2)],
            server_external_ips: vec![ip(S1_ROUTER)],
            domain: "cluster.local".into(),
            ..InUse::default()
        };
        for (name, labels, internal, external) in [
            ("s2", json!({CONTROL_PLANE: ""}), S2, S2_ROUTER),
            ("n1", json!({}), N1, N1_ROUTER),
        ] {
            let addresses = json!([{"type": "InternalIP", "address": internal}, {"type": "ExternalIP", "address": external}]);
            let status = json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]});
            let node = json!({"metadata": {"name": name, "labels": labels}, "status": status});
            add_node(&mut in_use, &serde_json::from_value(node).unwrap());
        }
        in_use
    }

    /// A joining node's request for a name and one address.
    #[derive(Debug)]
    struct Request {
        name: &'static str,
        address: &'static str,
        source: &'static str,
        is_on_own_interface: bool,
        has_valid_certificate: bool,
    }

    /// A request that is sent from the claimed address, without a certificate.
    fn claims(name: &'static str, address: &'static str) -> Request {
        Request {
            name,
            address,
            source: address,
            is_on_own_interface: false,
            has_valid_certificate: false,
        }
    }

    impl Request {
        fn sent_from(self, source: &'static str) -> Self {
            Self { source, ..self }
        }

        /// The node reports that the claimed address is on one of its interfaces.
        fn on_interface(self) -> Self {
            Self {
                is_on_own_interface: true,
                ..self
            }
        }

        /// The node presents a valid certificate for the claimed name.
        fn with_certificate(self) -> Self {
            Self {
                has_valid_certificate: true,
                ..self
            }
        }

        fn outcome(&self) -> Outcome {
            let claim = Claim {
                node: self.name,
                addresses: &[ip(self.address)],
                from: Some(ip(self.source)),
                is_on_own_interface: self.is_on_own_interface,
                has_valid_certificate: self.has_valid_certificate,
            };
            granted(&claim, &cluster())
        }
    }

    /// The addresses in the certificate, or the refusal.
    type Outcome = Result<Vec<IpAddr>, Refusal>;

    /// A placeholder is the claimed address within `100::/64`.
    fn placeholder_for(address: &str) -> IpAddr {
        ip(&format!("100::{address}"))
    }

    fn refused_as_name_of_n1() -> Outcome {
        Err(Refusal::Up("n1".into()))
    }

    fn refused_as_address_of_n1() -> Outcome {
        Err(Refusal::Taken(ip(N1), "n1".into()))
    }

    #[test]
    fn a_routers_source_address_does_not_prove_a_nodes_identity() {
        for (request, expected) in [
            // Every machine behind n1's router sends from the router's address. A request from
            // there therefore gets the name n1 only if it also presents n1's certificate.
            (
                claims("n1", "10.0.9.2").sent_from(N1_ROUTER).on_interface(),
                refused_as_name_of_n1(),
            ),
            (
                claims("n1", N1).sent_from(N1_ROUTER).on_interface(),
                refused_as_name_of_n1(),
            ),
            (
                claims("n1", N1)
                    .sent_from(N1_ROUTER)
                    .on_interface()
                    .with_certificate(),
                Ok(vec![ip(N1)]),
            ),
            // A request from n1's own address needs no certificate.
            (claims("n1", N1).sent_from(N1), Ok(vec![ip(N1)])),
            // A request from a server's router is trusted as coming from the server's machine only
            // if it claims a server's name, and has the certificate for that name.
            (
                claims("n1", "10.0.1.2").sent_from(S1_ROUTER).on_interface(),
                refused_as_name_of_n1(),
            ),
            (
                claims("s1", "10.0.1.2").sent_from(S1_ROUTER).on_interface(),
                Err(Refusal::ServersName("s1".into())),
            ),
            (
                claims("s1", S1).sent_from(S1_ROUTER).with_certificate(),
                Ok(vec![ip(S1)]),
            ),
            (
                claims("n2", S1).sent_from(S1_ROUTER).with_certificate(),
                Err(Refusal::ServersAddress(ip(S1))),
            ),
            // The router, or a load balancer, may run a node itself. That node cannot join, but it
            // may renew its certificate.
            (
                claims("n2", S1_ROUTER).on_interface(),
                Err(Refusal::ServersAddress(ip(S1_ROUTER))),
            ),
            (
                claims("n2", S1_ROUTER).on_interface().with_certificate(),
                Ok(vec![placeholder_for(S1_ROUTER)]),
            ),
            // This external IP is known only from the Node of s2.
            (
                claims("n2", S2_ROUTER).on_interface(),
                Err(Refusal::ServersAddress(ip(S2_ROUTER))),
            ),
            // n1 lists this address as its external IP, which does not block another node from
            // using it.
            (
                claims("n2", N1_ROUTER).sent_from("198.51.100.1"),
                Ok(vec![ip(N1_ROUTER)]),
            ),
        ] {
            assert_eq!(request.outcome(), expected, "{request:?}");
        }
    }

    #[test]
    fn a_duplicate_address_is_accepted_only_if_it_is_on_the_nodes_interface() {
        let other_subnet = "10.0.8.1";
        for (request, expected) in [
            // The node is behind NAT, so its address may be the same as n1's.
            (
                claims("n2", N1).sent_from(other_subnet).on_interface(),
                Ok(vec![placeholder_for(N1)]),
            ),
            (
                claims("n2", N1).sent_from(other_subnet),
                refused_as_address_of_n1(),
            ),
            (
                claims("n2", N1).sent_from(other_subnet).with_certificate(),
                refused_as_address_of_n1(),
            ),
            (
                claims("n2", S1).sent_from(other_subnet),
                Err(Refusal::ServersAddress(ip(S1))),
            ),
        ] {
            assert_eq!(request.outcome(), expected, "{request:?}");
        }
    }
}
