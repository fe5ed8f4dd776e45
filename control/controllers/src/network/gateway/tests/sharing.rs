//! Tests sequences in which Ingresses and the route `shop/web` compete for one host.
//!
//! The route's Gateway can have the nodes' port 80 exclusively, or *share* it with the Ingresses.
//! An object *claims* a host by naming it, and on a shared port the earliest claim wins. The
//! table's comments explain the exceptions.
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
    /// The load balancer lets the Gateway share port 80 with the Ingresses.
    SharedPort,
    /// The load balancer gives port 80 to the Gateway alone.
    ExclusivePort,
    /// Creates an Ingress with this namespace and host.
    Ingress(&'static str, &'static str),
    /// Deletes the Ingress of this namespace.
    DeleteIngress(&'static str),
    /// Creates or updates the route with this hostname.
    Route(&'static str),
    /// Rewrites the route's ConfigMap as release 0.4.0 wrote it, without recorded claims.
    RouteFromOldRelease,
    /// Gives the route an invalid regular expression, so that it is not accepted.
    BreakRoute,
}
use Step::{
    BreakRoute, DeleteIngress, ExclusivePort, Ingress, Route, RouteFromOldRelease, SharedPort,
};

async fn play(steps: &[Step]) -> World {
    let mut world = World::new().await;
    for step in steps {
        match *step {
            SharedPort | ExclusivePort => {
                // The Service's condition lists the port after one of these labels.
                let label = if matches!(step, SharedPort) {
                    "Shared"
                } else {
                    "Ports"
                };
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
            DeleteIngress(namespace) => world.delete(&format!("Ingress {namespace} web")).await,
            Route(host) => world.route(host, json!([{}])).await,
            BreakRoute => {
                let service = json!({"spec": {"ports": [{"port": 80}]}});
                world.put("Service shop web", service).await;
                let path = json!({"type": "RegularExpression", "value": "("});
                let rule = json!({"matches": [{"path": path}], "backendRefs": [{"name": "web", "port": 80}]});
                world.route(HOST, json!([rule])).await;
            }
            RouteFromOldRelease => {
                let id = "ConfigMap kube-system httproute.shop.web";
                let mut stored = world.get(id);
                stored["data"].as_object_mut().unwrap().remove("shared");
                world.put(id, stored).await;
            }
        }
    }
    world
}

/// Returns who serves [`HOST`] (`ingress`, `gateway` or `nobody`), and how the loser is told:
/// `event` for an Event on the Ingress `rival/web`, and `condition` for a condition on the route.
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
        "rival/web",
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
    let rival_ingress = Ingress("rival", HOST);
    // This Ingress is in the route's namespace.
    let own_ingress = Ingress("shop", HOST);
    // Each row has the steps, and their `outcome`.
    #[rustfmt::skip] // a table
    let cases: [(&[Step], &str); 17] = [
        // The Gateway has no port yet.
        (&[Route(HOST)], "nobody"),
        // The earliest claim wins.
        (&[SharedPort, rival_ingress], "ingress"),
        (&[SharedPort, rival_ingress, Route(HOST)], "ingress condition"),
        (&[SharedPort, Route(HOST), rival_ingress], "gateway event"),
        // A route's claim starts only when its Gateway gets the port.
        (&[Route(HOST), rival_ingress, SharedPort], "ingress condition"),
        // An exclusive port starts the claim too.
        (&[Route(HOST), ExclusivePort, rival_ingress, SharedPort], "gateway event"),
        // Release 0.4.0 recorded no claims, so a route that it served counts as the earliest.
        (&[Route(HOST), ExclusivePort, rival_ingress, RouteFromOldRelease, SharedPort], "gateway event"),
        // A site moves from an Ingress to a route. The route inherits the claim of its namespace's
        // Ingress, so it beats the rival once that Ingress is deleted.
        (&[SharedPort, own_ingress, rival_ingress, Route(HOST)], "ingress condition"),
        (&[SharedPort, own_ingress, rival_ingress, Route(HOST), DeleteIngress("shop")], "gateway event"),
        // A route for an exact host beats an earlier wildcard Ingress only in the same namespace.
        (&[SharedPort, Ingress("shop", "*.shop.test"), Route(HOST)], "gateway"),
        (&[SharedPort, Ingress("rival", "*.shop.test"), Route(HOST)], "ingress condition"),
        // A route keeps its claim while it is invalid, but a route that was never valid has none.
        (&[SharedPort, Route(HOST), rival_ingress, BreakRoute, Route(HOST)], "gateway event"),
        (&[SharedPort, BreakRoute, rival_ingress], "ingress"),
        // A wildcard route claims its whole domain, and so beats a later Ingress.
        (&[SharedPort, Route("*.shop.test"), rival_ingress], "gateway event"),
        // It does not if another namespace already had a host in that domain.
        (&[SharedPort, Ingress("third", "a.b.shop.test"), Route("*.shop.test"), rival_ingress, DeleteIngress("third")], "ingress"),
        // Nor can it claim a top-level domain.
        (&[SharedPort, Route("*.test"), rival_ingress], "ingress"),
        // But a wildcard that release 0.4.0 already served keeps its hosts, however wide it is.
        (&[Route("*.test"), ExclusivePort, rival_ingress, RouteFromOldRelease, SharedPort], "gateway event"),
    ];
    for (row, (steps, expected)) in cases.into_iter().enumerate() {
        let world = play(steps).await;
        assert_eq!(outcome(&world), expected, "row {row}");
        if expected != "nobody" {
            // If the Gateway serves the host, the Gateway's namespace (`infra`) and the route's
            // (`shop`) may get a certificate for it through the Gateway API.
            let owners = acme::gateway_owners(&world.store.snapshot().into(), HOST).join(" ");
            let expected_owners = if expected.starts_with("gateway") {
                "infra shop"
            } else {
                ""
            };
            assert_eq!(owners, expected_owners, "the certificate of row {row}");
        }
    }
}

#[tokio::test]
async fn a_gateway_shares_port_80_for_plain_http_and_answers_challenges_there() {
    let mut world = play(&[SharedPort]).await;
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
