//! Tests of managedFields. A writer owns the fields that it sent and their defaults. Writing an
//! equal value in another form, such as `1073741824` for `1Gi`, does not count as a change.
//!
//! A prefix of a request's path, such as `apply:`, selects the patch type.

use std::sync::Arc;

use caravel_apiserver::ApiServer;
use caravel_schema::{Schema, managed};
use serde_json::{Value, json};

use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};

const CORE: &str = "/api/v1/namespaces/default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

async fn start_server() -> Arc<ApiServer> {
    let audit_log = None;
    with_default_namespace(server(authority(), audit_log).await).await
}

/// Sends a request as an administrator, asserts that it succeeds, and returns the object.
async fn send(api: &Arc<ApiServer>, method: &str, path: &str, body: &Value) -> Value {
    let (status, object) = as_admin(api, method, path, &body.to_string()).await;
    assert!(status < 300, "{method} {path}: {object}");
    object
}

fn manifest(api_version: &str, kind: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "one"}, "spec": spec})
}

fn pod_spec(memory: &str) -> Value {
    json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "b", "resources": {"limits": {"memory": memory}}}]})
}

fn deployment(memory: &str) -> Value {
    let (labels, mut pod) = (json!({"app": "a"}), pod_spec(memory));
    pod["restartPolicy"] = "Always".into();
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": labels}, "template": template});
    manifest("apps/v1", "Deployment", spec)
}

/// Manifests to which the server adds immutable fields, each with the path of its collection and
/// the name of its OpenAPI definition.
fn completed_by_the_server() -> [(String, &'static str, Value); 5] {
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let job = manifest(
        "batch/v1",
        "Job",
        json!({"template": {"spec": pod_spec("1Gi")}}),
    );
    let service = manifest(
        "v1",
        "Service",
        json!({"clusterIP": "", "ports": [{"port": 80}]}),
    );
    let backend = json!({"service": {"name": "one", "port": {"number": 80}}});
    let rule = json!({"host": "a.example", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
    [
        (
            "/apis/networking.k8s.io/v1/namespaces/default/ingresses".into(),
            "networking.v1.Ingress",
            manifest("networking.k8s.io/v1", "Ingress", json!({"rules": [rule]})),
        ),
        (
            format!("{CORE}/pods"),
            "core.v1.Pod",
            manifest("v1", "Pod", pod_spec("1Gi")),
        ),
        (
            format!("{CORE}/persistentvolumeclaims"),
            "core.v1.PersistentVolumeClaim",
            manifest("v1", "PersistentVolumeClaim", claim),
        ),
        (format!("{CORE}/services"), "core.v1.Service", service),
        (
            "/apis/batch/v1/namespaces/default/jobs".into(),
            "batch.v1.Job",
            job,
        ),
    ]
}

/// Creates a default StorageClass and a default IngressClass, whose names the server then adds to
/// new claims and Ingresses.
async fn create_default_classes(api: &Arc<ApiServer>) {
    let class = json!({"metadata": {"name": "c", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}, "provisioner": "p"});
    send(
        api,
        "POST",
        "/apis/storage.k8s.io/v1/storageclasses",
        &class,
    )
    .await;
    let class = json!({"metadata": {"name": "caravel", "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}},
        "spec": {"controller": "caravel.io/ingress"}});
    send(
        api,
        "POST",
        "/apis/networking.k8s.io/v1/ingressclasses",
        &class,
    )
    .await;
}

/// A client migrates to server-side apply by changing the `operation` of its managedFields entry to
/// `Apply`. Its next apply must not remove the fields that the server added. With
/// `owns_everything`, the creator's entry includes those fields, as it did in releases up to 0.5.0.
#[tokio::test]
async fn a_creator_can_move_to_apply_with_an_unchanged_manifest() {
    for owns_everything in [false, true] {
        let api = start_server().await;
        create_default_classes(&api).await;
        for (collection, definition, sent) in completed_by_the_server() {
            let mut created =
                send(&api, "POST", &format!("{collection}?fieldManager=m"), &sent).await;
            if owns_everything {
                let writer = managed::Writer {
                    manager: "m",
                    api_version: sent["apiVersion"].as_str().unwrap(),
                    subresource: "",
                    scope: managed::Scope::Except(&["status"]),
                    now: Default::default(),
                };
                let ty = Schema::get().of(&format!("io.k8s.api.{definition}"));
                // Recompute managedFields as if `m` had sent the whole stored object.
                let old_object = None;
                managed::track_values(old_object, &mut created, ty, &writer);
            }
            let mut entry = created["metadata"]["managedFields"][0].clone();
            entry["operation"] = "Apply".into();
            let operation_patch =
                json!([{"op": "replace", "path": "/metadata/managedFields", "value": [entry]}]);
            send(
                &api,
                "PATCH",
                &format!("json:{collection}/one"),
                &operation_patch,
            )
            .await;

            let path = format!("apply:{collection}/one?fieldManager=m");
            let applied = send(&api, "PATCH", &path, &sent).await;
            assert_eq!(applied["spec"], created["spec"], "{definition}");
            assert_eq!(
                applied["metadata"]["finalizers"],
                created["metadata"]["finalizers"]
            );
            // A second apply changes nothing.
            assert_eq!(send(&api, "PATCH", &path, &sent).await, applied);
        }
    }
}

#[tokio::test]
async fn an_equal_quantity_in_another_unit_is_stored_but_keeps_the_generation() {
    let api = start_server().await;
    let pod = |memory| manifest("v1", "Pod", pod_spec(memory));
    let manifests: [(String, &dyn Fn(&'static str) -> Value); 2] = [
        (DEPLOYMENTS.into(), &deployment),
        (format!("{CORE}/pods"), &pod),
    ];
    for (collection, with_memory) in manifests {
        let path = format!("apply:{collection}/one?fieldManager=m");
        send(&api, "PATCH", &path, &with_memory("1Gi")).await;
        let respelled = send(&api, "PATCH", &path, &with_memory("1073741824")).await;
        assert_eq!(respelled["metadata"]["generation"], 1);
        assert!(respelled["spec"].to_string().contains("1073741824"));
    }
}

#[tokio::test]
async fn omitting_an_empty_spec_that_upstream_always_serializes_is_a_no_op() {
    let api = start_server().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let created = send(
        &api,
        "POST",
        leases,
        &manifest("coordination.k8s.io/v1", "Lease", json!({})),
    )
    .await;
    let without_spec = json!({"metadata": created["metadata"]});
    assert_eq!(
        send(&api, "PUT", &format!("{leases}/one"), &without_spec).await,
        created
    );
}

#[tokio::test]
async fn an_empty_managed_fields_list_resets_the_ownership() {
    let api = start_server().await;
    let mut object = send(&api, "POST", DEPLOYMENTS, &deployment("1Gi")).await;
    object["metadata"]["managedFields"] = json!([]);
    let reset = send(&api, "PUT", &format!("{DEPLOYMENTS}/one"), &object).await;
    assert_eq!(reset["metadata"].get("managedFields"), None);
}

#[tokio::test]
async fn replicas_have_no_owner_after_a_put_of_zero() {
    let api = start_server().await;
    let count_replicas_owners = |object: Value| {
        object["metadata"]["managedFields"]
            .to_string()
            .matches("f:replicas")
            .count()
    };
    let (object_path, scale) = (
        format!("{DEPLOYMENTS}/one"),
        format!("{DEPLOYMENTS}/one/scale"),
    );
    assert_eq!(
        count_replicas_owners(send(&api, "POST", DEPLOYMENTS, &deployment("1Gi")).await),
        1
    );
    let zero = manifest("autoscaling/v1", "Scale", json!({"replicas": 0}));
    send(&api, "PUT", &scale, &zero).await;
    let (_, scaled) = as_admin(&api, "GET", &object_path, "").await;
    assert_eq!(count_replicas_owners(scaled), 0);

    // An apply of zero does take ownership, so a second manager gets a conflict.
    let apply = |manager| format!("apply:{scale}?fieldManager={manager}");
    send(&api, "PATCH", &apply("a"), &zero).await;
    let (code, _) = as_admin(&api, "PATCH", &apply("b"), &zero.to_string()).await;
    assert_eq!(code, 409);
}

#[tokio::test]
async fn a_node_gets_no_validation_error_that_quotes_another_nodes_pod() {
    let api = start_server().await;
    let mut pod = manifest("v1", "Pod", pod_spec("1Gi"));
    pod["spec"]["nodeName"] = "other".into();
    send(&api, "POST", &format!("{CORE}/pods"), &pod).await;
    // An in-process client that acts as the node `n1`.
    let node = api.internal(caravel_auth::UserInfo::node("n1"), None);
    let pods = <k8s_openapi::api::core::v1::Pod as caravel_api::Kind>::resource_type();
    let patch = json!({"status": {"podIPs": [{"ip": "invalid"}]}});
    let refused = node.merge(pods, "default", "one", "status", &patch).await;
    // The patch is invalid too, but the node must get 403 and not the validation error, 422.
    assert_eq!(refused.unwrap_err().code, 403);
}
