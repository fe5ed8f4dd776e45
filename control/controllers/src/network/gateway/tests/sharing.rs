//! Tests sequences in which Ingresses and the route `shop/web` compete for one host.
//!
//! The route's Gateway can have the nodes' port 80 exclusively, or *share* it with the Ingresses.
//! An object *claims* a host by naming it, and on a shared port the earliest claim wins.
//!
//! A `World` is a test cluster with the Gateway `infra/public`. `SharedPortClaims` and
//! `IngressRoutes` are views of its store: the claims of Gateways and routes, and the routing table
//! of the Ingresses.

use caravel_ingress_rules::shared_ports::Owner;

use super::*;
use crate::network::ingress_routes::IngressRoutes;
use crate::network::shared_ports::SharedPortClaims;
use crate::network::{acme, ingress_problems};

const HOST: &str = "www.shop.test";

#[derive(Clone, Copy)]
enum Step {
    /// The load balancer gives port 80 to the Gateway. The text is the word that precedes the port
    /// in the Service's condition: `Shared` for a shared port, and `Ports` for an exclusive one.
    Port(&'static str),
    /// Creates an Ingress with this namespace and host.
    Ingress(&'static str, &'static str),
    /// Deletes the Ingress of this namespace.
    Delete(&'static str),
    /// Creates or updates the route with this hostname.
    Route(&'static str),
    /// Rewrites the route's ConfigMap as release 0.4.0 wrote it, without recorded claims.
    Upgrade,
    /// Gives the route an invalid regular expression, so that it is not accepted.
    Refuse,
}
use Step::{Delete, Ingress, Port, Refuse, Route, Upgrade};

async fn play(steps: &[Step]) -> World {
    let mut world = World::new().await;
    for step in steps {
        match *step {
            Port(label) => {
                let id = "Service infra public-caravel";
                let mut service = world.get(id);
                service["status"] = json!({"conditions": [{"type": "caravel.io/LoadBalancer", "status": "True", "reason": "NodeAddresses",
                    "message": format!("Addresses: 192.0.2.1. {label}: TCP/80."), "lastTransitionTime": crate::testing::NOW}]});
                world.put(id, service).await;
            }
            Ingress(namespace, host) => {
                // `r812x1` would mean that the Ingress made one claim, at revision 812.
                let rank = format!("r{}x1", world.store.snapshot().revision().0 + 1);
                let ingress = json!({"metadata": {"annotations": {"caravel.io/ingress-claims": rank}},
                    "spec": {"ingressClassName": "caravel", "rules": [{"host": host}]}});
                world
                    .put(&format!("Ingress {namespace} web"), ingress)
                    .await;
            }
            Delete(namespace) => world.delete(&format!("Ingress {namespace} web")).await,
            Route(host) => world.route(host, json!([{}])).await,
            Refuse => {
                let service = json!({"spec": {"ports": [{"port": 80}]}});
                world.put("Service shop web", service).await;
                let path = json!({"type": "RegularExpression", "value": "("});
                let rule = json!({"matches": [{"path": path}], "backendRefs": [{"name": "web", "port": 80}]});
                world.route(HOST, json!([rule])).await;
            }
            Upgrade => {
                let id = "ConfigMap kube-system httproute.shop.web";
                let mut stored = world.get(id);
                stored["data"].as_object_mut().unwrap().remove("shared");
                world.put(id, stored).await;
            }
        }
    }
    world
}

/// Returns who serves [`HOST`], followed by `event` if the Ingress `other/web` gets an Event about
/// the conflict, and by `condition` if the route gets a condition about it.
fn outcome(world: &World) -> String {
    let snapshot = world.store.snapshot();
    let (records, routes) = (
        snapshot.view::<SharedPortClaims>(),
        snapshot.view::<IngressRoutes>(),
    );
    let mut words = vec![match records.0.owner(&routes.0, HOST) {
        Owner::Nobody => "nobody",
        Owner::Ingress => "ingress",
        Owner::Gateway(_) => "gateway",
    }];
    let settings = Settings {
        ingress: true,
        ..Settings::default()
    };
    let events = decide(
        &ingress_problems::CONTROLLER,
        &snapshot,
        "other/web",
        &settings,
    )
    .actions;
    words.extend(
        format!("{events:?}")
            .contains("served by a Gateway")
            .then_some("event"),
    );
    words.extend(
        world
            .reasons()
            .contains("ServedByIngress")
            .then_some("condition"),
    );
    words.join(" ")
}

#[tokio::test]
async fn a_later_claim_does_not_take_over_a_host_that_is_already_served() {
    let (shared, other, wildcard) = (Port("Shared"), Ingress("other", HOST), Route("*.shop.test"));
    #[rustfmt::skip] // a table
    let cases: [(&[Step], &str); 17] = [
        (&[Route(HOST)], "nobody"),
        (&[shared, other], "ingress"),
        (&[shared, other, Route(HOST)], "ingress condition"),
        (&[shared, Route(HOST), other], "gateway event"),
        // A route's claim counts only from the time when its Gateway gets the port.
        (&[Route(HOST), other, shared], "ingress condition"),
        (&[Route(HOST), Port("Ports"), other, shared], "gateway event"),
        (&[Route(HOST), Port("Ports"), other, Upgrade, shared], "gateway event"),
        // A site moves from an Ingress to a route while another namespace waits for its host.
        (&[shared, Ingress("shop", HOST), other, Route(HOST)], "ingress condition"),
        (&[shared, Ingress("shop", HOST), other, Route(HOST), Delete("shop")], "gateway event"),
        // A route for an exact host beats an earlier wildcard Ingress only in the same namespace.
        (&[shared, Ingress("shop", "*.shop.test"), Route(HOST)], "gateway"),
        (&[shared, Ingress("other", "*.shop.test"), Route(HOST)], "ingress condition"),
        // A route keeps its claim while it is invalid, but a route that was never valid has none.
        (&[shared, Route(HOST), other, Refuse, Route(HOST)], "gateway event"),
        (&[shared, Refuse, other], "ingress"),
        // A wildcard claims its domain. The exceptions are a top-level domain (unless release 0.4.0
        // served it), and a domain in which another namespace's Ingress already had a host.
        (&[Route("*.test"), Port("Ports"), other, Upgrade, shared], "gateway event"),
        (&[shared, wildcard, other], "gateway event"),
        (&[shared, Ingress("third", "a.b.shop.test"), wildcard, other, Delete("third")], "ingress"),
        (&[shared, Route("*.test"), other], "ingress"),
    ];
    for (row, (steps, expected)) in cases.into_iter().enumerate() {
        let world = play(steps).await;
        assert_eq!(outcome(&world), expected, "row {row}");
        if expected != "nobody" {
            // These namespaces may get a certificate for the host through the Gateway API.
            let owners = acme::gateway_owners(&world.store.snapshot().into(), HOST).join(" ");
            let serving = if expected.starts_with("gateway") {
                "infra shop"
            } else {
                ""
            };
            assert_eq!(owners, serving, "the certificate of row {row}");
        }
    }
}

#[tokio::test]
async fn a_gateway_shares_port_80_for_plain_http_and_answers_challenges_there() {
    let mut world = play(&[Port("Shared")]).await;
    for (protocol, shares) in [("HTTP", true), ("HTTPS", false)] {
        let listeners = json!([{"name": "web", "port": 80, "protocol": protocol}]);
        let gateway = json!({"metadata": {"annotations": {"caravel.io/acme": "true"}},
            "spec": {"gatewayClassName": "caravel", "listeners": listeners}});
        world.put("Gateway infra public", gateway).await;
        let cluster = Cluster::from(world.store.snapshot());
        let is_port_shared = cluster.view::<SharedPortClaims>().0.is_in_use();
        assert_eq!(is_port_shared, shares);
        // On a shared port, the Ingress proxy serves the Gateway's ACME challenges.
        let frontend = acme::requesters(&cluster, "infra").remove(0).frontend;
        assert_eq!(
            frontend.ok(),
            shares.then_some(caravel_ingress_rules::acme::Frontend::Ingress)
        );
    }
}
