//! Decides whether a host is served by a Gateway or by the Ingresses, when both share ports 80 and
//! 443 (ADR 81). This module does no I/O.
//!
//! A *claim* is a hostname that an Ingress, a Gateway or a route asks for, and the earliest claim
//! gets the host. A [`Frontend`] is one port of a Gateway. Even if that port is shared, the
//! frontend also has a node port to itself.

use std::sync::{Arc, LazyLock};

use caravel_gateway::config::{Gateway, Listener, Mode, Port};
use caravel_ingress_rules::shared_ports::Owner;

use crate::routing::gateway::{Frontend, frontends};
use crate::source::state::State;

/// Returns the Gateway's port that serves `host`, or `None` for the Ingresses. `port` is the port
/// that accepted the connection, and `host` is its SNI or the request's host, in lower case.
pub(crate) fn frontend<'a>(state: &'a State, port: u16, host: &str) -> Option<&'a Arc<Frontend>> {
    let (shared, ingresses) = (&state.shared_ports, &state.routes.table);
    // A Gateway's node port never serves Ingresses. A tenant controls the Service in front of that
    // port, so other namespaces' traffic must not pass through the port.
    let owner_of_node_port = state.gateways.ports.get(&port);
    if owner_of_node_port.is_some() || !shared.is_in_use() {
        return owner_of_node_port;
    }
    // Find the Gateway that shares `port`. Frontends are stored by node port. A Gateway whose
    // config was refused has a node port, but no frontend.
    let node_port = shared.node_port(port);
    let gateway = node_port.and_then(|node_port| state.gateways.ports.get(&node_port));
    match shared.owner(ingresses, host) {
        Owner::Ingress => None,
        // An unclaimed host goes to the Gateway if one of its listeners matches.
        Owner::Nobody => gateway.filter(|gateway| gateway.port.listener(host).is_some()),
        Owner::Gateway(_) if gateway.is_some() => gateway,
        Owner::Gateway(claim) => {
            // The host's Gateway has no frontend on this port, so the request is refused. The
            // exception is a port that no Gateway shares. There, the Ingresses may serve the host
            // if they are in the claim's namespace, or if the claim is to any host.
            let is_same_namespace = ingresses.namespace_of(host) == Some(&claim.source.namespace);
            let is_left_to_ingresses =
                node_port.is_none() && (claim.is_hostless || is_same_namespace);
            if is_left_to_ingresses {
                None
            } else {
                closed(port)
            }
        }
    }
}

/// Returns a placeholder frontend without routes and certificates, which refuses every request. It
/// is used for a host that belongs to a Gateway, so that no Ingress serves that host.
fn closed(port: u16) -> Option<&'static Arc<Frontend>> {
    static CLOSED: LazyLock<Vec<Arc<Frontend>>> = LazyLock::new(|| {
        frontends(Gateway {
            ports: vec![any_host(80, Mode::Http), any_host(443, Mode::Https)],
            ..Gateway::default()
        })
    });
    CLOSED.iter().find(|closed| closed.port.port == port)
}

fn any_host(port: u16, mode: Mode) -> Port {
    Port {
        port,
        node_port: port,
        listeners: vec![Listener {
            mode,
            ..Listener::default()
        }],
        client_ca: None,
    }
}

#[cfg(test)]
mod tests {
    use caravel_api::ObjectName;
    use caravel_ingress_rules::Table;
    use serde_json::{from_str, from_value, json};

    use super::*;

    /// Ranks, in the syntax of the claims annotation, relative to the Gateway's revision 812.
    const EARLIER: &str = "r811";
    const TIED: &str = "r812";
    const LATER: &str = "r813";
    /// A creation time, which precedes every revision.
    const BY_AGE: &str = "t1767225600";

    /// Returns a state with one Ingress, and a Gateway in the namespace `own` that shares port 443.
    ///
    /// At revision 812, the Gateway has claimed `a.test`, `*.wild.test`, `*.idle.test`, and any
    /// host. `*.idle.test` is marked as *yielding*: it loses to every Ingress that names a matching
    /// host.
    ///
    /// `rank` says when the Ingress claimed `host`.
    fn state(namespace: &str, host: &str, rank: &str) -> State {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        // In the annotation, `x1` means that the rank applies to one claim.
        let ingress = json!({
            "metadata": {"namespace": namespace, "name": "web", "annotations": {"caravel.io/ingress-claims": format!("{rank}x1")}},
            "spec": {"ingressClassName": "caravel", "rules": [{"host": host, "http": {"paths": paths}}]},
        });
        let mut state = State::default();
        state.routes.table = Table::build([&from_value(ingress).unwrap()]);
        let mut ports = frontends(Gateway {
            uid: "gateway".to_owned(),
            ports: vec![any_host(443, Mode::Https)],
            ..Gateway::default()
        });
        state.gateways.ports = Arc::new([(30443, ports.remove(0))].into());
        let record = from_str(include_str!(
            "../../../../tests/upgrade/gateway/shared.json"
        ))
        .unwrap();
        let source = ObjectName::new("own", "Gateway/public");
        state.shared_ports.set("config", Some((source, record)));
        state
    }

    /// Describes who serves `host` on port 80, on port 443, and on the node port.
    fn served(state: &State, host: &str) -> String {
        let name = |port| match frontend(state, port, host) {
            None => "ingress",
            Some(frontend) if frontend.uid.is_empty() => "closed",
            Some(_) => "gateway",
        };
        [80, 443, 30443].map(name).join(" ")
    }

    #[test]
    fn a_host_on_a_shared_port_stays_with_the_earlier_claim() {
        #[rustfmt::skip] // a table
        let cases = [
            // Columns: the Ingress's namespace, host and rank, the request's host, and who serves
            // it on each of the three ports.
            // The earlier claim wins. The Gateway does not use port 80, which is then closed.
            ("other", "a.test", EARLIER, "a.test", "ingress ingress gateway"),
            ("other", "a.test", BY_AGE, "a.test", "ingress ingress gateway"),
            ("other", "a.test", TIED, "a.test", "closed gateway gateway"),
            ("other", "a.test", LATER, "a.test", "closed gateway gateway"),
            // In the Gateway's namespace, an Ingress wins a tie, and keeps port 80 if it loses.
            ("own", "a.test", TIED, "a.test", "ingress ingress gateway"),
            ("own", "a.test", LATER, "a.test", "ingress gateway gateway"),
            // Wildcards compete by rank too, except for the Gateway's `*.idle.test`.
            ("other", "*.test", EARLIER, "a.test", "ingress ingress gateway"),
            ("other", "*.test", LATER, "a.test", "closed gateway gateway"),
            ("other", "a.b.wild.test", LATER, "a.b.wild.test", "closed gateway gateway"),
            ("other", "a.idle.test", LATER, "a.idle.test", "ingress ingress gateway"),
            ("other", "a.idle.test", LATER, "b.idle.test", "closed gateway gateway"),
            // A claim that names the host beats a claim to any host, which is written "".
            ("other", "b.test", LATER, "b.test", "ingress ingress gateway"),
            ("other", "", EARLIER, "a.test", "closed gateway gateway"),
            // Against a claim to any host or `*.idle.test`, a hostless Ingress competes by rank.
            ("other", "", EARLIER, "b.test", "ingress ingress gateway"),
            ("other", "", EARLIER, "", "ingress ingress gateway"),
            ("other", "", EARLIER, "b.idle.test", "ingress ingress gateway"),
            ("other", "", LATER, "b.idle.test", "closed gateway gateway"),
            // An earlier wildcard also wins in the Gateway's own namespace.
            ("own", "*.test", EARLIER, "a.test", "ingress ingress gateway"),
            // The Gateway's claim to any host does not close port 80.
            ("other", "", LATER, "b.test", "ingress gateway gateway"),
        ];
        for (namespace, ingress_host, rank, host, expected) in cases {
            let mut state = state(namespace, ingress_host, rank);
            assert_eq!(
                served(&state, host),
                expected,
                "{namespace} {ingress_host} {rank}"
            );
            // Without the Gateway's claims, the shared ports belong to the Ingresses.
            state.shared_ports.set("config", None);
            assert_eq!(served(&state, host), "ingress ingress gateway");
        }
    }

    #[test]
    fn an_upgraded_route_without_hostnames_keeps_its_hosts_from_other_namespaces() {
        // `expected` is whether the Gateway serves the host that an Ingress in `namespace` names.
        for (namespace, expected) in [("other", true), ("own", false)] {
            let mut state = state(namespace, "b.test", LATER);
            // Revision 0 marks a route that release 0.4.0 already served. An upgrade must take no
            // host away from it, so even its claim to any host beats other namespaces' Ingresses.
            let record = from_value(json!({"hosts": {"": 0}})).unwrap();
            let source = ObjectName::new("own", "HTTPRoute/web");
            state.shared_ports.set("route", Some((source, record)));
            assert_eq!(frontend(&state, 443, "b.test").is_some(), expected);
        }
    }

    #[test]
    fn a_gateway_whose_config_is_refused_keeps_its_hosts() {
        let mut state = state("own", "a.test", LATER);
        // A Gateway whose config is refused has no ports, but its claims remain.
        state.gateways.ports = Arc::default();
        assert!(frontend(&state, 443, "a.test").is_some_and(|closed| closed.port.is_tls()));
    }
}
