//! Tests of the annotations that admission writes on Ingresses of the built-in class.

use super::*;
use caravel_ingress_rules::claims::ANNOTATION as CLAIMS;
use caravel_ingress_rules::served::{self, ANNOTATION as SERVED_RULES};

const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";

// Values of the annotation `CLAIMS`, which records when an Ingress first named (claimed) each host.
// `r812x2` means two hosts at revision 812, `t0x1` one host at Unix time 0, and `newx1` one host in
// the latest write.
const ONE_NEW_CLAIM: &str = "newx1";
const ONE_CLAIM_FROM_1970: &str = "t0x1";

/// An Ingress with a forged claim, which admission must overwrite.
fn ingress(name: &str, hosts: impl IntoIterator<Item = impl Into<Value>>) -> Value {
    let rules = Vec::from_iter(hosts.into_iter().map(|host| json!({"host": host.into()})));
    json!({"metadata": {"name": name, "annotations": {CLAIMS: ONE_CLAIM_FROM_1970}}, "spec": {"ingressClassName": "caravel", "rules": rules}})
}

/// Only one namespace may serve a host, and the earliest claim to the host wins.
#[tokio::test]
async fn a_client_cannot_change_the_recorded_revision_of_a_claim() {
    let api = api().await;
    let claims_of = |object: &Value| object["metadata"]["annotations"][CLAIMS].clone();
    let created = create(&api, INGRESSES, ingress("a", ["b.test"])).await;
    assert_eq!(claims_of(&created), ONE_NEW_CLAIM);
    // Admission runs before the create has a revision, so it writes `new`. Any later write replaces
    // `new` with the revision of the create.
    let revision = created["metadata"]["resourceVersion"].as_str().unwrap();
    let first_claim = format!("r{revision}x1");
    let both_claims = format!("{ONE_NEW_CLAIM},{first_claim}");
    for (subresource, patch, expected) in [
        // Neither a status write nor removing the annotation changes the claim.
        ("/status", json!({}), &first_claim),
        ("", json!({"metadata": {"annotations": null}}), &first_claim),
        // An added host gets a new claim. The claims are sorted by host.
        ("", ingress("a", ["b.test", "a.test"]), &both_claims),
    ] {
        // The prefix `merge:` makes `as_admin` send a JSON merge patch.
        let path = format!("merge:{INGRESSES}/a{subresource}");
        let (_, patched) = as_admin(&api, "PATCH", &path, &patch.to_string()).await;
        assert_eq!(claims_of(&patched), *expected, "{patch}");
    }
    // Another Ingress of the same namespace inherits the existing claim to the host.
    let sibling = create(&api, INGRESSES, ingress("b", ["b.test"])).await;
    assert_eq!(claims_of(&sibling), first_claim);

    // Another namespace loses the host, although its forged claim is older.
    let namespace = json!({"metadata": {"name": "other"}});
    create(&api, "/api/v1/namespaces", namespace).await;
    let path = INGRESSES.replace("default", "other");
    let (code, warnings) = post_as(&api, admin(), &path, ingress("a", ["b.test"])).await;
    assert_eq!(code, 201);
    assert!(warnings.contains("b.test is not served"), "{warnings}");
}

/// Each namespace has a budget for the size of its rules. If an Ingress exceeds the budget, the
/// annotation `SERVED_RULES` limits how many of its rules are served.
#[tokio::test]
async fn ingress_rules_over_the_namespace_budget_are_accepted_with_a_warning() {
    const RULES: usize = 600;
    const FORGED_LIMIT: &str = "1";
    let api = api().await;
    // Each path segment counts against the budget, so long paths exhaust the budget even though the
    // objects are small.
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let path = json!({"path": "/a".repeat(500), "pathType": "Prefix", "backend": backend});
    let costly = |name: &str| {
        let rule = |host| json!({"host": format!("{name}{host}"), "http": {"paths": [path]}});
        let spec =
            json!({"ingressClassName": "caravel", "rules": Vec::from_iter((0..RULES).map(rule))});
        json!({"metadata": {"name": name, "annotations": {SERVED_RULES: FORGED_LIMIT}}, "spec": spec})
    };
    // Writes the Ingress, so that admission computes its limit again. Returns how many of its rules
    // are then served, or `None` for all.
    let limit_after_write = async |name: &str| {
        let patch = json!({"metadata": {"annotations": null}}).to_string();
        let (_, patched) =
            as_admin(&api, "PATCH", &format!("merge:{INGRESSES}/{name}"), &patch).await;
        served::limit(&serde_json::from_value(patched).unwrap())
    };
    // The first Ingress fits the budget, so admission removes its forged limit. The second Ingress
    // fits only in part.
    let first = create(&api, INGRESSES, costly("a")).await;
    assert!(first["metadata"]["annotations"][SERVED_RULES].is_null());
    let (code, warnings) = post_as(&api, admin(), INGRESSES, costly("b")).await;
    assert_eq!(code, 201);
    assert!(
        warnings.contains("later rules are not served"),
        "{warnings}"
    );
    assert_eq!(limit_after_write("a").await, None);
    assert!(matches!(limit_after_write("b").await, Some(1..RULES)));

    // Another namespace has a budget of its own.
    let namespace = json!({"metadata": {"name": "other"}});
    create(&api, "/api/v1/namespaces", namespace).await;
    let other = INGRESSES.replace("default", "other");
    let own_budget = create(&api, &other, costly("c")).await;
    assert!(own_budget["metadata"]["annotations"][SERVED_RULES].is_null());

    // Deleting `a` frees the budget, so the next write of `b` lifts its limit.
    as_admin(&api, "DELETE", &format!("{INGRESSES}/a"), "").await;
    assert_eq!(limit_after_write("b").await, None);
}
