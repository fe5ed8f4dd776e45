//! Tests which server-side applies change the stored object, which are no-ops, and which are refused.
//!
//! The path prefix `apply:` selects the content type of a server-side apply.

use caravel_apiserver::ApiServer;
use serde_json::{Value, json};
use std::sync::Arc;

use crate::server::{authority, server};
use crate::support::ask::{as_admin, define, with_default_namespace};

const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";

fn deployment(init_containers: [&str; 2]) -> Value {
    let container = |name: &str| json!({"name": name, "image": "busybox:1.36"});
    let init_containers = init_containers.map(container);
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"initContainers": init_containers, "containers": [container("main")]},
            },
        },
    })
}

async fn apply(api: &Arc<ApiServer>, object: &Value) -> (u16, Value) {
    let path = format!("apply:{WEB}?fieldManager=test");
    as_admin(api, "PATCH", &path, &object.to_string()).await
}

#[tokio::test]
async fn reordering_a_list_is_stored_and_repeating_the_apply_is_a_no_op() {
    let api = with_default_namespace(server(authority(), None).await).await;
    assert_eq!(apply(&api, &deployment(["a", "b"])).await.0, 201);
    let reordered = deployment(["b", "a"]);
    assert_eq!(apply(&api, &reordered).await.0, 200);
    let (_, stored) = as_admin(&api, "GET", WEB, "").await;
    let pod = &stored["spec"]["template"]["spec"];
    assert_eq!(pod["initContainers"][0]["name"], "b");
    assert_eq!(stored["metadata"]["generation"], 2);

    assert_eq!(apply(&api, &reordered).await.0, 200);
    assert_eq!(as_admin(&api, "GET", WEB, "").await.1, stored);
}

#[tokio::test]
async fn an_apply_that_changes_nothing_still_checks_its_preconditions() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let (_, created) = apply(&api, &deployment(["a", "b"])).await;
    let version = &created["metadata"]["resourceVersion"];
    for (field, value, expected) in [
        ("resourceVersion", json!("1"), 409),
        ("uid", json!("another"), 422),
        ("resourceVersion", version.clone(), 200),
        ("uid", created["metadata"]["uid"].clone(), 200),
        // The generation is not a precondition, so a wrong one is ignored.
        ("generation", json!(7), 200),
    ] {
        let mut object = deployment(["a", "b"]);
        object["metadata"][field] = value;
        let (status, response) = apply(&api, &object).await;
        assert_eq!(status, expected, "{field}: {response}");
        let (_, stored) = as_admin(&api, "GET", WEB, "").await;
        assert_eq!(stored["metadata"]["resourceVersion"], *version, "{field}");
    }
}

#[tokio::test]
async fn a_struct_that_another_manager_owns_remains_when_its_last_field_is_removed() {
    let api = server(authority(), None).await;
    let path = "apply:/apis/storage.k8s.io/v1/volumeattachments/a";
    let spec = json!({"attacher": "a", "nodeName": "a", "source": {"persistentVolumeName": "a"}});
    let mut stored = Value::Null;
    // Manager `a` creates the object and sets `attachError.message`. Manager `b` applies an empty
    // `attachError`. Then `a` removes its field.
    for (query, status) in [
        ("?fieldManager=a", json!({})),
        (
            "/status?fieldManager=a",
            json!({"attachError": {"message": "a"}}),
        ),
        ("/status?fieldManager=b", json!({"attachError": {}})),
        ("/status?fieldManager=a", json!({})),
    ] {
        let object = json!({"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment", "spec": spec, "status": status});
        let url = format!("{path}{query}");
        (_, stored) = as_admin(&api, "PATCH", &url, &object.to_string()).await;
    }
    let error = &stored["status"]["attachError"];
    assert!(error.is_object() && error["message"].is_null(), "{stored}");
}

#[tokio::test]
async fn an_apply_that_does_not_fit_the_schema_is_refused_without_strict_validation() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let many_duplicates = r#""minReadySeconds":1,"#.repeat(200);
    // Each case has members that are added to the Deployment's spec or to its container.
    #[rustfmt::skip]
    let cases = [
        (r#""replica":2,"#.to_owned(), "", ".spec.replica: field not declared"),
        (format!(r#"{many_duplicates}"replica":2,"#), "", ".spec.replica: field not declared"),
        (String::new(), r#""env":[{"name":"A","value":"1"},{"name":"A","value":"2"}],"#, ".containers[0].env: duplicate"),
        (String::new(), r#""volumeDevices":[{"name":"a"}],"#, "omits its key"),
    ];
    for (in_spec, in_container, expected) in cases {
        let body = format!(
            r#"{{"apiVersion":"apps/v1","kind":"Deployment","spec":{{{in_spec}"template":{{"spec":{{"containers":[{{{in_container}"name":"a"}}]}}}}}}}}"#
        );
        for validation in ["Warn", "Ignore"] {
            let path = format!("apply:{WEB}?fieldManager=m&fieldValidation={validation}");
            let (status, response) = as_admin(&api, "PATCH", &path, &body).await;
            let message = response["message"].as_str().unwrap_or_default();
            assert!(status == 400 && message.contains(expected), "{response}");
        }
    }
}

#[tokio::test]
async fn an_applied_null_is_refused_where_a_custom_resource_would_lose_it() {
    let api = server(authority(), None).await;
    let text = json!({"type": "string"});
    let fields = json!({"type": "object", "properties": {
        "plain": text, "nullable": {"type": "string", "nullable": true},
        "map": {"type": "object", "additionalProperties": text},
    }});
    let schema = json!({"type": "object", "properties": {"spec": fields, "status": fields}});
    let version = json!({"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema}});
    let definition = json!({"metadata": {"name": "ships.a.test"}, "spec": {
        "group": "a.test", "scope": "Cluster", "names": {"plural": "ships", "kind": "Ship"}, "versions": [version],
    }});
    define(&api, &definition).await;
    // The steps run in order.
    for (subresource, part, members, expected) in [
        ("", "spec", json!({"plain": null}), 422),
        (
            "",
            "spec",
            json!({"nullable": null, "map": {"a": "b"}}),
            201,
        ),
        ("", "spec", json!({"map": {"c": null}}), 422),
        // These two writes cannot change the part that has the null.
        ("", "status", json!({"plain": null}), 200),
        ("/status", "spec", json!({"plain": null}), 200),
        ("/status", "status", json!({"plain": null}), 422),
    ] {
        let ship = json!({"apiVersion": "a.test/v1", "kind": "Ship", "metadata": {"creationTimestamp": null}, part: members});
        let path = format!("apply:/apis/a.test/v1/ships/a{subresource}?fieldManager=m");
        let (status, response) = as_admin(&api, "PATCH", &path, &ship.to_string()).await;
        assert_eq!(status, expected, "{subresource} {ship}: {response}");
    }
}
