//! Tests which server-side applies change the stored object, and which are no-ops.
//!
//! The path prefix `apply:` selects the content type of a server-side apply.

use caravel_apiserver::ApiServer;
use serde_json::{Value, json};
use std::sync::Arc;

use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};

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
