//! Tests sequences in which Ingresses and the route `shop/web` compete for one host.
//!
//! The route's Gateway can have the nodes' port 80 exclusively, or *share* it with the Ingresses.
//! An object *claims* a host by naming it, and on a shared port the earliest claim wins.
//!
//! A `World` is a test cluster with the Gateway `infra/public`.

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
    OldRelease,
    /// Gives the route an invalid regular expression, so that it is not accepted.
    BreakRoute,
}
use Step::{BreakRoute, Delete, Ingress, OldRelease, Port, Route};

const SHARED_PORT: Step = Port("Shared");
const EXCLUSIVE_PORT: Step = Port("Ports");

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
                // Write the annotation as admission would. It dates the claims: `r812x1` means that
                // one claim was made at revision 812.
                let rank = format!("r{}x1", world.store.snapshot().revision().0 + 1);
                let ingress = json!({"metadata": {"annotations": {"caravel.io/ingress-claims": rank}},
                    "spec": {"ingressClassName": "caravel", "rules": [{"host": host}]}});
                world
                    .put(&format!("Ingress {namespace} web"), ingress)
                    .await;
            }
            Delete(namespace) => world.delete(&format!("Ingress {namespace} web")).await,
            Route(host) => world.route(host, json!([{}])).await,
            BreakRoute => {
                let service = json!({"spec": {"ports": [{"port": 80}]}});
                world.put("Service shop web", service).await;
                let path = json!({"type": "RegularExpression", "value": "("});
                let rule = json!({"matches": [{"path": path}], "backendRefs": [{"name": "web", "port": 80}]});
                world.route(HOST, json!([rule])).await;
            }
            OldRelease => {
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
    let gateway_claims = snapshot.view::<SharedPortClaims>();
    let ingress_routes = snapshot.view::<IngressRoutes>();
    let mut words = vec![match gateway_claims.0.owner(&ingress_routes.0, HOST) {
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
    if format!("{events:?}").contains("served by a Gateway") {
        words.push("event");
    }
    if world.reasons().contains("ServedByIngress") {
        words.push("condition");
    }
    words.join(" ")
}

#[tokio::test]
async fn a_later_claim_does_not_take_over_a_host_that_is_already_served() {
    let (shared, other, wildcard) = (SHARED_PORT, Ingress("other", HOST), Route("*.shop.test"));
    // Each row has the steps, and their `outcome`. The step `other` creates the competing Ingress,
    // in the namespace `other`.
    #[rustfmt::skip] // a table
    let cases: [(&[Step], &str); 17] = [
        // The Gateway has no port yet.
        (&[Route(HOST)], "nobody"),
        (&[shared, other], "ingress"),
        (&[shared, other, Route(HOST)], "ingress condition"),
        (&[shared, Route(HOST), other], "gateway event"),
        // A route's claim counts only from the time when its Gateway gets the port.
        (&[Route(HOST), other, shared], "ingress condition"),
        (&[Route(HOST), EXCLUSIVE_PORT, other, shared], "gateway event"),
        (&[Route(HOST), EXCLUSIVE_PORT, other, OldRelease, shared], "gateway event"),
        // A site moves from an Ingress to a route while another namespace waits for its host.
        (&[shared, Ingress("shop", HOST), other, Route(HOST)], "ingress condition"),
        (&[shared, Ingress("shop", HOST), other, Route(HOST), Delete("shop")], "gateway event"),
        // A route for an exact host beats an earlier wildcard Ingress only in the same namespace.
        (&[shared, Ingress("shop", "*.shop.test"), Route(HOST)], "gateway"),
        (&[shared, Ingress("other", "*.shop.test"), Route(HOST)], "ingress condition"),
        // A route keeps its claim while it is invalid, but a route that was never valid has none.
        (&[shared, Route(HOST), other, BreakRoute, Route(HOST)], "gateway event"),
        (&[shared, BreakRoute, other], "ingress"),
        // A wildcard that release 0.4.0 already served keeps its hosts, however wide it is.
        (&[Route("*.test"), EXCLUSIVE_PORT, other, OldRelease, shared], "gateway event"),
        // A wildcard route claims its whole domain, and so beats a later Ingress.
        (&[shared, wildcard, other], "gateway event"),
        // It does not if another namespace already had a host in that domain.
        (&[shared, Ingress("third", "a.b.shop.test"), wildcard, other, Delete("third")], "ingress"),
        // Nor can it claim a top-level domain.
        (&[shared, Route("*.test"), other], "ingress"),
    ];
    for (row, (steps, expected)) in cases.into_iter().enumerate() {
        let world = play(steps).await;
        assert_eq!(outcome(&world), expected, "row {row}");
        if expected != "nobody" {
            // If the Gateway serves the host, the Gateway's namespace (`infra`) and the route's
            // (`shop`) may get a certificate for it through the Gateway API.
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
    let mut world = play(&[SHARED_PORT]).await;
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
