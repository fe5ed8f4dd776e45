//! Tests of the annotations that admission writes on Ingresses of the built-in class.
//!
//! Only one namespace may serve a host, and the earliest *claim* to it wins. The annotation
//! `ANNOTATION` records when each of an Ingress's claims was made: `r7x1` is one claim from
//! revision 7, `newx1` is one from the latest write, and `t0x1` is one from the Unix time 0.
//!
//! Each namespace also has a *budget* for the size of its rules. If an Ingress exceeds the budget,
//! `served::ANNOTATION` records how many of that Ingress's rules are served.

use super::*;
use caravel_ingress_rules::claims::ANNOTATION;
use caravel_ingress_rules::served;

const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";

/// An Ingress with a forged annotation, which admission must overwrite.
fn ingress(name: &str, hosts: impl IntoIterator<Item = impl Into<Value>>) -> Value {
    let rules = Vec::from_iter(hosts.into_iter().map(|host| json!({"host": host.into()})));
    json!({"metadata": {"name": name, "annotations": {ANNOTATION: "t0x1"}}, "spec": {"ingressClassName": "caravel", "rules": rules}})
}

#[tokio::test]
async fn a_client_cannot_change_the_recorded_revision_of_a_claim() {
    let api = api().await;
    let record = |object: &Value| object["metadata"]["annotations"][ANNOTATION].clone();
    let created = create(&api, INGRESSES, ingress("a", ["b.test"])).await;
    assert_eq!(record(&created), "newx1");
    let revision = created["metadata"]["resourceVersion"].as_str().unwrap();
    let (kept, extended) = (format!("r{revision}x1"), format!("newx1,r{revision}x1"));
    for (subresource, patch, expected) in [
        ("/status", json!({}), &kept),
        ("", json!({"metadata": {"annotations": null}}), &kept),
        ("", ingress("a", ["b.test", "a.test"]), &extended),
    ] {
        let path = format!("merge:{INGRESSES}/a{subresource}");
        let (_, patched) = as_admin(&api, "PATCH", &path, &patch.to_string()).await;
        assert_eq!(record(&patched), *expected, "{patch}");
    }
    // Another Ingress of the same namespace inherits the existing claim to the host.
    let sibling = create(&api, INGRESSES, ingress("b", ["b.test"])).await;
    assert_eq!(record(&sibling), kept);

    let namespace = json!({"metadata": {"name": "other"}});
    create(&api, "/api/v1/namespaces", namespace).await;
    let path = INGRESSES.replace("default", "other");
    let (code, warnings) = post_as(&api, admin(), &path, ingress("a", ["b.test"])).await;
    assert_eq!(code, 201);
    assert!(warnings.contains("b.test is not served"), "{warnings}");
}

#[tokio::test]
async fn ingress_rules_over_the_namespace_budget_are_accepted_with_a_warning() {
    let api = api().await;
    // Each path segment counts against the budget, so long paths exhaust the budget even though the
    // objects are small.
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let path = json!({"path": "/a".repeat(500), "pathType": "Prefix", "backend": backend});
    let costly = |name: &str| {
        let rule = |host| json!({"host": format!("{name}{host}"), "http": {"paths": [path]}});
        let spec =
            json!({"ingressClassName": "caravel", "rules": Vec::from_iter((0..600).map(rule))});
        json!({"metadata": {"name": name, "annotations": {served::ANNOTATION: "1"}}, "spec": spec})
    };
    // Patches the Ingress, and returns how many of its rules are then served. `None` means all.
    let limit_after_write = async |name: &str| {
        let patch = json!({"metadata": {"annotations": null}}).to_string();
        let (_, patched) =
            as_admin(&api, "PATCH", &format!("merge:{INGRESSES}/{name}"), &patch).await;
        served::limit(&serde_json::from_value(patched).unwrap())
    };
    let first = create(&api, INGRESSES, costly("a")).await;
    assert!(first["metadata"]["annotations"][served::ANNOTATION].is_null());
    let (code, warnings) = post_as(&api, admin(), INGRESSES, costly("b")).await;
    assert_eq!(code, 201);
    assert!(
        warnings.contains("later rules are not served"),
        "{warnings}"
    );
    assert_eq!(limit_after_write("a").await, None);
    assert!(matches!(limit_after_write("b").await, Some(1..600)));

    let namespace = json!({"metadata": {"name": "other"}});
    create(&api, "/api/v1/namespaces", namespace).await;
    let other = INGRESSES.replace("default", "other");
    let own_budget = create(&api, &other, costly("c")).await;
    assert!(own_budget["metadata"]["annotations"][served::ANNOTATION].is_null());

    as_admin(&api, "DELETE", &format!("{INGRESSES}/a"), "").await;
    assert_eq!(limit_after_write("b").await, None);
}
