//! Decides whether a host is served by a Gateway or by the Ingresses, when both share ports 80 and
//! 443 (ADR 81). This module does no I/O.
//!
//! A [`Frontend`] is one port of a Gateway. It always has a node port to itself, such as 30443, and
//! may also *share* port 80 or 443 with the Ingresses.
//!
//! An Ingress, a Gateway or a route *claims* a hostname, a wildcard, or any host if it names none.
//! On a shared port, `SharedPorts::owner` gives each host to one claim. Its main rules are:
//!
//! - A claim that names the host, or a wildcard for it, beats a claim to any host.
//! - Otherwise the earlier claim wins. A Gateway wins a tie, except in the Ingress's namespace.

use std::sync::{Arc, LazyLock};

use caravel_gateway::config::{Gateway, Listener, Mode, Port};
use caravel_ingress_rules::shared_ports::Owner;

use crate::routing::gateway::{Frontend, frontends};
use crate::source::state::State;

/// Returns the frontend that serves `host`, or `None` if the Ingresses serve it. `local_port` is
/// the port that accepted the connection, and `host` is its SNI or the request's host, in lower
/// case.
pub(crate) fn gateway_frontend<'a>(
    state: &'a State,
    local_port: u16,
    host: &str,
) -> Option<&'a Arc<Frontend>> {
    let (shared, ingresses) = (&state.shared_ports, &state.routes.table);
    // A Gateway's node port never serves Ingresses. A tenant controls the Service in front of that
    // port, so other namespaces' traffic must not pass through the port.
    let node_port_frontend = state.gateways.ports.get(&local_port);
    if node_port_frontend.is_some() || !shared.is_in_use() {
        return node_port_frontend;
    }
    // Find the Gateway that shares `local_port`. `sharing_node_port` is `None` if there is no such
    // Gateway. `sharing_frontend` is also `None` if that Gateway's config was refused.
    let sharing_node_port = shared.node_port(local_port);
    let sharing_frontend =
        sharing_node_port.and_then(|node_port| state.gateways.ports.get(&node_port));
    match shared.owner(ingresses, host) {
        Owner::Ingress => None,
        // An unclaimed host goes to the Gateway if one of its listeners matches.
        Owner::Nobody => sharing_frontend.filter(|frontend| frontend.port.listener(host).is_some()),
        Owner::Gateway(_) if sharing_frontend.is_some() => sharing_frontend,
        Owner::Gateway(claim) => {
            // A Gateway owns the host, but has no frontend on this port. For example, it shares
            // only port 443, and the request came to port 80. If no Gateway shares this port, the
            // Ingresses get the request, unless the Gateway has named the host and the Ingress is
            // in another namespace. In all other cases, the request is refused.
            let is_same_namespace = ingresses.namespace_of(host) == Some(&claim.source.namespace);
            let is_left_to_ingresses =
                sharing_node_port.is_none() && (claim.is_hostless || is_same_namespace);
            if is_left_to_ingresses {
                None
            } else {
                refusing_frontend(local_port)
            }
        }
    }
}

/// Returns a placeholder frontend without routes and certificates, which refuses every request. It
/// is used for a host that belongs to a Gateway, so that no Ingress serves that host.
fn refusing_frontend(port: u16) -> Option<&'static Arc<Frontend>> {
    static REFUSING: LazyLock<Vec<Arc<Frontend>>> = LazyLock::new(|| {
        frontends(Gateway {
            ports: vec![
                port_for_any_host(80, Mode::Http),
                port_for_any_host(443, Mode::Https),
            ],
            ..Gateway::default()
        })
    });
    REFUSING.iter().find(|frontend| frontend.port.port == port)
}

fn port_for_any_host(port: u16, mode: Mode) -> Port {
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

    /// The times at which the Ingress may have made its claim, compared with the Gateway's claims
    /// at revision 812. `r811` is how the claims annotation writes revision 811.
    const EARLIER: &str = "r811";
    const TIED: &str = "r812";
    const LATER: &str = "r813";
    /// A creation time instead of a revision, which counts as earlier than every revision.
    const BY_CREATION_TIME: &str = "t1767225600";

    /// Returns a state with an Ingress in `namespace` that has claimed `host`, and a Gateway in the
    /// namespace `own` that shares port 443, but not port 80.
    ///
    /// The Gateway's claims come from `shared.json`: `a.test`, `*.wild.test`, `*.idle.test` and any
    /// host, all at revision 812. `*.idle.test` is marked as *yielding*: it loses to every Ingress
    /// that names a matching host, even to a later one.
    fn state(namespace: &str, host: &str, claimed_at: &str) -> State {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        // The annotation's format is `TIMExCOUNT`, and this Ingress has one claim.
        let ingress = json!({
            "metadata": {"namespace": namespace, "name": "web", "annotations": {"caravel.io/ingress-claims": format!("{claimed_at}x1")}},
            "spec": {"ingressClassName": "caravel", "rules": [{"host": host, "http": {"paths": paths}}]},
        });
        let mut state = State::default();
        state.routes.table = Table::build([&from_value(ingress).unwrap()]);
        let mut ports = frontends(Gateway {
            uid: "gateway".to_owned(),
            ports: vec![port_for_any_host(443, Mode::Https)],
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

    /// Describes who serves `host` on port 80, on port 443, and on the node port 30443. "closed"
    /// means that the request is refused.
    fn served(state: &State, host: &str) -> String {
        let name = |port| match gateway_frontend(state, port, host) {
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
            // Columns: the Ingress's namespace, its host, and the time of its claim; the request's
            // host; and who serves the request on ports 80, 443 and 30443.
            //
            // The earlier claim wins. If the Gateway wins, port 80 is closed.
            ("other", "a.test", EARLIER, "a.test", "ingress ingress gateway"),
            ("other", "a.test", BY_CREATION_TIME, "a.test", "ingress ingress gateway"),
            ("other", "a.test", TIED, "a.test", "closed gateway gateway"),
            ("other", "a.test", LATER, "a.test", "closed gateway gateway"),
            // In the Gateway's namespace, an Ingress wins a tie, and keeps port 80 if it loses.
            ("own", "a.test", TIED, "a.test", "ingress ingress gateway"),
            ("own", "a.test", LATER, "a.test", "ingress gateway gateway"),
            // Wildcards compete by time too, except for the Gateway's `*.idle.test`.
            ("other", "*.test", EARLIER, "a.test", "ingress ingress gateway"),
            ("other", "*.test", LATER, "a.test", "closed gateway gateway"),
            ("other", "a.b.wild.test", LATER, "a.b.wild.test", "closed gateway gateway"),
            ("other", "a.idle.test", LATER, "a.idle.test", "ingress ingress gateway"),
            ("other", "a.idle.test", LATER, "b.idle.test", "closed gateway gateway"),
            // A claim that names the host beats a claim to any host, which is written "".
            ("other", "b.test", LATER, "b.test", "ingress ingress gateway"),
            ("other", "", EARLIER, "a.test", "closed gateway gateway"),
            // Against a claim to any host or `*.idle.test`, a hostless Ingress competes by time.
            ("other", "", EARLIER, "b.test", "ingress ingress gateway"),
            ("other", "", EARLIER, "", "ingress ingress gateway"),
            ("other", "", EARLIER, "b.idle.test", "ingress ingress gateway"),
            ("other", "", LATER, "b.idle.test", "closed gateway gateway"),
            // An earlier wildcard also wins in the Gateway's own namespace.
            ("own", "*.test", EARLIER, "a.test", "ingress ingress gateway"),
            // The Gateway's claim to any host does not close port 80.
            ("other", "", LATER, "b.test", "ingress gateway gateway"),
        ];
        for (namespace, ingress_host, claimed_at, host, expected) in cases {
            let mut state = state(namespace, ingress_host, claimed_at);
            assert_eq!(
                served(&state, host),
                expected,
                "{namespace} {ingress_host} {claimed_at}"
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
            assert_eq!(gateway_frontend(&state, 443, "b.test").is_some(), expected);
        }
    }

    #[test]
    fn a_gateway_whose_config_is_refused_keeps_its_hosts() {
        let mut state = state("own", "a.test", LATER);
        // A Gateway whose config is refused has no ports, but its claims remain.
        state.gateways.ports = Arc::default();
        assert!(
            gateway_frontend(&state, 443, "a.test").is_some_and(|frontend| frontend.port.is_tls())
        );
    }
}
