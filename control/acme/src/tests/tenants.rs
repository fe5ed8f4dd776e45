//! Tests which of two namespaces, `a` and `b`, gets the certificate for a host that both request.
//! Each test is a list of histories, and a history is a list of [`Step`]s. For example:
//!
//! ```text
//! Ingress("a", REQUESTS), Gets("a", ISSUED)            `a` requests the certificate, and gets it
//! Ingress("b", REQUESTS), Gets("b", PROVED_BY_OTHER)   `b` requests it too, and is refused
//! ```
//!
//! A namespace has *proved* a host once it has passed the CA's challenge for that host. Until then,
//! the host belongs to the object that named it first. An object's *rank* records that order, and
//! is the index of the step that created it. `World` has a store and a fake CA.

use caravel_api::Kind as _;
use caravel_store::{Change, Expect, Txn};

use super::*;

const GROUP: &str = "gateway.networking.k8s.io";
const HOST: &str = "www.shop.test";
const ISSUED: &str = "CertificateIssued";
const PROVED_BY_OTHER: &str = "another namespace has a certificate for it";
const NAMED_BY_OTHER: &str = "a Gateway or route of another namespace named it first";
const NO_EVENT: &str = "";

// The values of the annotation `caravel.io/acme`. `ONLY_NAMES` names the host without requesting a
// certificate.
const REQUESTS: &str = "true";
const ONLY_NAMES: &str = "false";
const MISSPELLED: &str = "True";

// The arguments of `Step::Listener`.
const NO_HOSTNAME: &str = "";
const ON_NODES: bool = true;
const OWN_ADDRESS: bool = false;

/// The value of `caravel.io/ingress-claims` for an Ingress whose only host has this rank. For
/// example, `r5x1` means that one host was first named at revision 5.
fn ingress_claims(rank: usize) -> String {
    format!("r{rank}x1")
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Creates or updates an Ingress for [`HOST`]: its namespace, and the value of the annotation
    /// `caravel.io/acme`. The Ingress keeps its rank until it is deleted.
    Ingress(&'static str, &'static str),
    /// The same for a Gateway.
    Gateway(&'static str, &'static str),
    /// Creates a Gateway that requests no certificate: its namespace, its listener's hostname, and
    /// whether it listens on the nodes' addresses instead of an address of its own.
    Listener(&'static str, &'static str, bool),
    /// Creates an HTTPRoute for [`HOST`]: its namespace, and the namespace of its Gateway.
    Route(&'static str, &'static str),
    DeleteIngress(&'static str),
    DeleteSecret(&'static str),
    /// Sets the clock, in seconds since the start.
    At(i64),
    /// Reconciles the namespace, and expects events that all contain this text. An empty text
    /// expects no event.
    Gets(&'static str, &'static str),
}
use Step::{At, DeleteIngress, DeleteSecret, Gateway, Gets, Ingress, Listener, Route};

impl World {
    async fn put(&self, object: Value) {
        self.executor.put(&object).await.unwrap();
    }

    async fn delete(&self, key: caravel_api::Key) {
        let expect = Expect::Any;
        let deletion = Txn::new().with(Change::Delete { key, expect });
        self.store.commit(deletion).await.unwrap();
    }

    /// Stores the ConfigMap that the Gateway controller would publish for a Gateway or a route.
    /// `claims` maps each host to its rank.
    async fn publish(&self, namespace: &str, kind: &str, config: Value, claims: Value) {
        let labels = json!({"gateway.caravel.io/config": "any"});
        let name = format!("{}.{namespace}.web", kind.to_lowercase());
        self.put(json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "kube-system", "name": name, "labels": labels},
            "data": {"source": format!("{namespace}/{kind}/web"), "config": config.to_string(), "claims": claims.to_string()},
        }))
        .await;
    }

    /// Stores a Gateway, with the Service and the ConfigMap that its controller would create.
    async fn gateway(&self, namespace: &str, host: &str, acme: &str, on_nodes: bool, rank: usize) {
        let listener = json!({"name": "https", "port": 8443, "protocol": "HTTPS", "hostname": host, "tls": {"certificateRefs": [{"name": "tls"}]}});
        self.put(json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "Gateway",
            "metadata": {"namespace": namespace, "name": "web", "uid": format!("gateway-{namespace}"), "annotations": {"caravel.io/acme": acme}},
            "spec": {"gatewayClassName": "caravel", "listeners": [listener]},
        }))
        .await;
        let owner = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "Gateway", "name": "web", "uid": format!("gateway-{namespace}"), "controller": true});
        let (reason, message) = if on_nodes {
            ("NodeAddresses", "192.0.2.1. Ports: TCP/8443.")
        } else {
            ("PoolAddress", "192.0.2.1.")
        };
        let condition = json!({"type": "caravel.io/LoadBalancer", "status": "True", "reason": reason, "message": message, "lastTransitionTime": "2027-01-01T00:00:00Z"});
        self.put(json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"namespace": namespace, "name": "web-caravel", "ownerReferences": [owner], "annotations": {"gateway.caravel.io/managed-keys": ""}},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 8443, "nodePort": 30000}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}, "conditions": [condition]},
        }))
        .await;
        let config = json!({"gateway": {"name": ObjectName::new(namespace, "web")}});
        self.publish(namespace, "Gateway", config, json!({host: rank}))
            .await;
    }
}

/// Runs one history in a new cluster. The error describes the first step with unexpected events.
async fn play(steps: &[Step]) -> Result<World, String> {
    let world = World::new().await;
    let names =
        json!({"plural": "gateways", "singular": "gateway", "kind": "Gateway", "listKind": "List"});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let conditions = ["Established", "NamesAccepted"]
        .map(|condition| json!({"type": condition, "status": "True"}));
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("gateways.{GROUP}"), "uid": "gateways"},
        "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]},
        "status": {"acceptedNames": names, "conditions": conditions},
    });
    world.put(crd).await;
    // An Ingress in a third namespace keeps port 80 open on the nodes, for the challenges.
    world.ingress("third", "third.test", "").await;
    let mut ranks = std::collections::HashMap::new();
    for (index, step) in steps.iter().enumerate() {
        match *step {
            Ingress(namespace, acme) => {
                let rank = *ranks.entry((namespace, "Ingress")).or_insert(index);
                let annotations = json!({"caravel.io/acme": acme, "caravel.io/ingress-claims": ingress_claims(rank)});
                world.annotated_ingress(namespace, HOST, annotations).await;
            }
            Gateway(namespace, acme) => {
                let rank = *ranks.entry((namespace, "Gateway")).or_insert(index);
                world.gateway(namespace, HOST, acme, ON_NODES, rank).await;
            }
            Listener(namespace, host, on_nodes) => {
                world
                    .gateway(namespace, host, ONLY_NAMES, on_nodes, index)
                    .await;
            }
            Route(namespace, parent) => {
                let config =
                    json!({"route": {"parents": [{"gateway": ObjectName::new(parent, "web")}]}});
                let claims = json!({HOST: index});
                world.publish(namespace, "HTTPRoute", config, claims).await;
            }
            DeleteIngress(namespace) => {
                ranks.remove(&(namespace, "Ingress"));
                let kind = k8s_openapi::api::networking::v1::Ingress::resource_type();
                world.delete(kind.key(namespace, "web")).await;
            }
            DeleteSecret(namespace) => {
                let key = Secret::resource_type().key(namespace, "tls");
                world.delete(key).await;
            }
            At(seconds) => world.set_time(seconds),
            Gets(namespace, expected) => {
                let event_text = world.settle(namespace).await;
                let is_expected = |line: &str| !expected.is_empty() && line.contains(expected);
                if !event_text.contains(expected) || !event_text.lines().all(is_expected) {
                    return Err(format!("step {index}, {step:?}: {event_text:?}"));
                }
            }
        }
    }
    Ok(world)
}

/// Plays each history, and asserts that each of its `Gets` steps has the expected events.
async fn check(histories: &[&[Step]]) {
    let mut failures = Vec::new();
    for (row, steps) in histories.iter().enumerate() {
        let failure = Box::pin(play(steps)).await.err();
        failures.extend(failure.map(|why| format!("row {row}, {why}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
#[rustfmt::skip] // a table
async fn a_proved_host_stays_with_its_namespace_while_it_is_requested() {
    check(&[
        // The Gateway of `a` keeps the host against an Ingress of `b`. It also gets the renewal,
        // which the fake CA suggests for day 70.
        &[Gateway("a", REQUESTS), Gets("a", ISSUED), Ingress("b", REQUESTS), Gets("a", NO_EVENT), Gets("b", PROVED_BY_OTHER), At(71 * DAY), Gets("a", ISSUED)],
        // A typo in the annotation does not cost `a` the host.
        &[Ingress("a", REQUESTS), Gets("a", ISSUED), Ingress("b", REQUESTS), Ingress("a", MISSPELLED), Gets("a", "must be true or false"), Gets("b", PROVED_BY_OTHER)],
        // The host moves to `b` once `a` stops requesting it.
        &[Ingress("a", REQUESTS), Gets("a", ISSUED), Ingress("b", REQUESTS), DeleteIngress("a"), Gets("a", NO_EVENT), Gets("b", ISSUED), Gateway("a", REQUESTS), Gets("a", PROVED_BY_OTHER)],
    ]).await;
}

#[tokio::test]
#[rustfmt::skip] // a table
async fn an_unproved_host_goes_to_the_namespace_that_named_it_first() {
    check(&[
        // `a` names the host first without requesting a certificate, for each mix of kinds.
        &[Gateway("a", ONLY_NAMES), Gateway("b", REQUESTS), Gets("b", NAMED_BY_OTHER), Gateway("a", REQUESTS), Gets("a", ISSUED)],
        &[Gateway("a", ONLY_NAMES), Ingress("b", REQUESTS), Gets("b", NAMED_BY_OTHER), Gateway("a", REQUESTS), Gets("a", ISSUED)],
        &[Ingress("a", ONLY_NAMES), Gateway("b", REQUESTS), Gets("b", "an Ingress of another namespace"), Ingress("a", REQUESTS), Gets("a", ISSUED)],
        // A route names a host too.
        &[Listener("a", NO_HOSTNAME, ON_NODES), Route("a", "a"), Gateway("b", REQUESTS), Gets("b", NAMED_BY_OTHER)],
        // A route's host also counts as named by the namespace of the route's Gateway.
        &[Listener("a", NO_HOSTNAME, ON_NODES), Route("b", "a"), Gateway("a", REQUESTS), Gets("a", ISSUED)],
        // A wildcard listener on the nodes' addresses names the host, unless an Ingress was first.
        &[Listener("a", "*.shop.test", ON_NODES), Ingress("b", REQUESTS), Gets("b", NAMED_BY_OTHER)],
        &[Ingress("b", REQUESTS), Listener("a", "*.shop.test", ON_NODES), Gets("b", ISSUED)],
        // A Gateway with its own address does not keep `b` from getting the host.
        &[Listener("a", "*.shop.test", OWN_ADDRESS), Ingress("b", REQUESTS), Gets("b", ISSUED)],
        // Nor does one with a wider wildcard, or without a hostname.
        &[Listener("a", "*.test", ON_NODES), Ingress("b", REQUESTS), Gets("b", ISSUED)],
        &[Listener("a", NO_HOSTNAME, ON_NODES), Ingress("b", REQUESTS), Gets("b", ISSUED)],
        // Nor does one that has since changed to another host.
        &[Gateway("a", ONLY_NAMES), Ingress("b", REQUESTS), Listener("a", "other.test", ON_NODES), Gets("b", ISSUED)],
    ]).await;
}

#[tokio::test]
#[rustfmt::skip] // a table
async fn proof_and_renewal_time_survive_a_short_gap_in_requesting_the_host() {
    // Before the gap, `a` gets the certificate, and `b` names the host.
    let before_gap = [Ingress("a", REQUESTS), Gets("a", ISSUED), Gateway("b", ONLY_NAMES)];
    // After the gap, `a` must still own the host, so `b` is refused. `a` must also still renew on
    // day 70, as the CA suggested, and not on the default day 60.
    let after_gap = [Ingress("a", REQUESTS), Gets("a", NO_EVENT), Gateway("b", REQUESTS), Gets("b", PROVED_BY_OTHER), At(65 * DAY), Gets("a", NO_EVENT), At(71 * DAY), Gets("a", ISSUED)];
    // During `gap`, `a` does not validly request the host.
    let history = |gap: &[Step]| [&before_gap, gap, &after_gap].concat();
    check(&[
        &history(&[Ingress("a", MISSPELLED), Gets("a", "must be true or false")]),
        &history(&[Ingress("a", ONLY_NAMES), Gets("a", NO_EVENT)]),
        &history(&[DeleteIngress("a"), Gets("a", NO_EVENT), At(HOUR - 1), Gets("a", NO_EVENT)]),
        // After a gap of an hour, `a` has lost its proof, although it still has the certificate.
        &[Ingress("a", REQUESTS), Gets("a", ISSUED), DeleteIngress("a"), Gets("a", NO_EVENT), Ingress("b", ONLY_NAMES), At(HOUR), Gateway("a", REQUESTS), Gets("a", "an Ingress of another namespace")],
        // The suggested time of renewal survives even a long gap, so day 65 brings no renewal.
        &[Ingress("a", REQUESTS), Gets("a", ISSUED), DeleteIngress("a"), Gets("a", NO_EVENT), At(65 * DAY), Gets("a", NO_EVENT), Ingress("a", REQUESTS), Gets("a", NO_EVENT)],
    ]).await;
}

#[tokio::test]
#[rustfmt::skip] // a table
async fn repeatedly_deleting_a_secret_delays_its_next_certificate() {
    let again = [DeleteSecret("a"), Gets("a", ISSUED)];
    let thrice = [[Ingress("a", REQUESTS), Gets("a", ISSUED)], again, again].concat();
    let delayed = Gets("a", "CertificateDelayed: Secret tls: this namespace got 3 certificates for the same hosts");
    let history = |rest: &[Step]| [&thrice, rest].concat();
    check(&[
        // The fourth certificate for the same hosts comes after a pause of 34 hours.
        &history(&[DeleteSecret("a"), delayed, At(34 * HOUR - 1), delayed, At(34 * HOUR), Gets("a", ISSUED)]),
        // Recreating the Ingress does not reset the count.
        &history(&[DeleteSecret("a"), DeleteIngress("a"), At(DAY), Gets("a", NO_EVENT), Ingress("a", REQUESTS), delayed]),
    ]).await;
}

#[tokio::test]
async fn a_gateways_rank_is_read_from_the_recorded_storage_format() {
    let stored = include_str!("../../../../tests/upgrade/acme/claims.json");
    // The stored Gateway has rank 812. The Ingress's annotation gives it rank 811 or 813.
    for (rank, expected) in [(811, ISSUED), (813, NAMED_BY_OTHER)] {
        let world = World::new().await;
        world.put(stored.parse().unwrap()).await;
        let annotations =
            json!({"caravel.io/acme": "true", "caravel.io/ingress-claims": ingress_claims(rank)});
        world.annotated_ingress("b", "a.test", annotations).await;
        assert_contains(&world.settle("b").await, expected);
    }
}
