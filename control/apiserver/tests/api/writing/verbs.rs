//! Tests that details of writes behave as in kube-apiserver 1.34. Where Caravel accepts a request
//! that Kubernetes refuses, Caravel must give a warning.
//!
//! A prefix of a request's path, such as `apply:`, selects the patch type.

use std::sync::Arc;

use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use http::Request;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};

use crate::server::{authority, server};
use crate::support::ask::{as_admin, parse_body, with_default_namespace};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const REPLICA_SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";

/// Creates the object under the name `one`.
async fn create(api: &Arc<ApiServer>, collection: &str, mut object: Value) -> Value {
    object["metadata"]["name"] = "one".into();
    let (status, created) = as_admin(api, "POST", collection, &object.to_string()).await;
    assert_eq!(status, 201, "{created}");
    created
}

/// Sends a PATCH with the content type `application/{media_type}`. Returns the status code, the
/// warnings and the body.
async fn patch(
    api: &Arc<ApiServer>,
    user: UserInfo,
    (media_type, path): (&str, &str),
    body: &Value,
) -> (u16, String, Value) {
    let request = Request::patch(format!("{path}?fieldManager=m"));
    send(api, user, (media_type, request), body).await
}

async fn send(
    api: &Arc<ApiServer>,
    user: UserInfo,
    (media_type, request): (&str, http::request::Builder),
    body: &Value,
) -> (u16, String, Value) {
    let request = request
        .header("content-type", format!("application/{media_type}"))
        .extension(user)
        .body(full_body(body.to_string()));
    let (head, body) = api.handle(request.unwrap()).await.into_parts();
    let warnings = Vec::from_iter(head.headers.get_all("warning"));
    let body = parse_body(&body.collect().await.unwrap().to_bytes());
    (head.status.as_u16(), format!("{warnings:?}"), body)
}

fn admin() -> UserInfo {
    UserInfo::new("admin", &["system:masters"])
}

fn replica_set() -> Value {
    let labels = json!({"app": "a"});
    let pod = json!({"containers": [{"name": "a", "image": "b"}]});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "spec": {"selector": {"matchLabels": labels}, "template": template}})
}

#[tokio::test]
async fn a_wrong_uid_is_a_conflict_in_a_put_and_a_validation_error_in_a_patch() {
    let api = with_default_namespace(server(authority(), None).await).await;
    create(&api, REPLICA_SETS, replica_set()).await;
    let mut body = replica_set();
    body["metadata"] = json!({"name": "one", "uid": "other"});
    for (method, patch_prefix, subresource, expected) in [
        ("PUT", "", "", 409),
        ("PATCH", "merge:", "", 422),
        ("PATCH", "strategic:", "/status", 422),
        ("PATCH", "apply:", "", 422),
        // The scale subresource treats the UID as a precondition, even in a patch.
        ("PATCH", "merge:", "/scale", 409),
    ] {
        let path = format!("{patch_prefix}{REPLICA_SETS}/one{subresource}?fieldManager=m");
        let (status, _) = as_admin(&api, method, &path, &body.to_string()).await;
        assert_eq!(status, expected, "{path}");
    }
}

#[tokio::test]
async fn metadata_that_kubernetes_refuses_is_accepted_with_a_warning() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let map = |metadata| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    create(&api, CONFIG_MAPS, json!({})).await;
    for (metadata, expected) in [
        (json!({"deletionGracePeriodSeconds": 3}), "deletionGrace"),
        (
            json!({"deletionTimestamp": "2020-01-01T00:00:00Z"}),
            "deletionTimestamp",
        ),
    ] {
        let target = ("apply-patch+yaml", &*format!("{CONFIG_MAPS}/one"));
        let (status, warnings, _) = patch(&api, admin(), target, &map(metadata)).await;
        assert!(status < 300, "{expected}: {status}");
        assert!(
            warnings.contains(expected) && warnings.contains("Kubernetes refuses"),
            "{warnings}"
        );
    }
    let target = ("merge-patch+json", &*format!("{CONFIG_MAPS}/one"));
    let (status, warnings, _) = patch(&api, admin(), target, &map(json!({"name": null}))).await;
    assert!(
        status == 200 && warnings.contains("metadata.name"),
        "{warnings}"
    );
}

#[tokio::test]
async fn applying_a_scale_takes_over_unowned_replicas_and_omitting_them_later_scales_to_zero() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let (media_type, path) = ("apply-patch+yaml", format!("{REPLICA_SETS}/one"));
    patch(&api, admin(), (media_type, &path), &replica_set()).await;
    // The steps run in order. `replicas` is the expected result of applying `spec`.
    for (spec, replicas, has_warning) in [
        // Nobody owns `replicas`, so omitting the field keeps the default.
        (json!({}), 1, false),
        // Kubernetes would need `force` to take over the unowned field.
        (json!({"replicas": 2}), 2, true),
        // Now its owner omits the field, which removes the value.
        (json!({}), 0, false),
    ] {
        let scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": spec});
        let (_, warnings, scale) = patch(
            &api,
            admin(),
            (media_type, &format!("{path}/scale")),
            &scale,
        )
        .await;
        assert_eq!(scale["spec"]["replicas"], replicas, "{scale}");
        assert_eq!(warnings.contains("Kubernetes refuses"), has_warning);
    }
    let (_, set) = as_admin(&api, "GET", &path, "").await;
    let owners = set["metadata"]["managedFields"].to_string();
    assert!(owners.contains("f:replicas"), "{owners}");
}

#[tokio::test]
async fn a_zero_value_of_an_omitempty_field_is_not_stored_and_has_no_owner() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let created = create(
        &api,
        CONFIG_MAPS,
        json!({"metadata": {"generateName": ""}, "immutable": false}),
    )
    .await;
    assert!(!created.to_string().contains("generateName"), "{created}");
    // `immutable` is a pointer in Go, so its zero value is kept.
    assert_eq!(created["immutable"], false);
}

#[tokio::test]
async fn the_initial_generation_and_the_response_to_a_deletion_depend_on_the_kind() {
    let api = with_default_namespace(server(authority(), None).await).await;
    // The columns are the collection, the generation that is sent, the generation that is stored,
    // and the kind of the response to a DELETE.
    for (collection, sent, generation, kind) in [
        (CONFIG_MAPS, 7, json!(7), "Status"),
        (
            "/apis/storage.k8s.io/v1/csidrivers",
            0,
            Value::Null,
            "CSIDriver",
        ),
    ] {
        let created = create(&api, collection, json!({"metadata": {"generation": sent}})).await;
        assert_eq!(created["metadata"]["generation"], generation);
        let (_, deleted) = as_admin(&api, "DELETE", &format!("{collection}/one"), "").await;
        assert_eq!(deleted["kind"], kind);
    }
}

#[tokio::test]
async fn a_refused_patch_quotes_the_object_only_to_users_who_may_read_it() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let spec = json!({"nodeName": "other", "containers": [{"name": "a", "image": "private"}]});
    create(&api, PODS, json!({"spec": spec})).await;
    for (user, is_quoted) in [(admin(), true), (UserInfo::node("n1"), false)] {
        let target = ("merge-patch+json", &*format!("{PODS}/one/status"));
        let (status, _, body) = patch(&api, user, target, &json!({"status": 5})).await;
        assert_eq!(
            (status, body.to_string().contains("private")),
            (422, is_quoted)
        );
    }
}

#[tokio::test]
async fn a_misspelt_field_is_reported_and_never_scales_to_zero() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let (media_type, path) = ("apply-patch+yaml", format!("{REPLICA_SETS}/one"));
    let mut set = replica_set();
    set["spec"]["replicas"] = 3.into();
    patch(&api, admin(), (media_type, &path), &set).await;

    let path = format!("{path}/scale");
    let scale = |spec| json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": spec});
    let partly_misspelt = scale(json!({"replicas": 4, "replica": 5}));
    let misspelt = scale(json!({"replica": 5}));
    for (method, patch_prefix, validation, body) in [
        ("PATCH", "apply:", "Ignore", &misspelt),
        // The body is a ReplicaSet instead of a Scale.
        ("PATCH", "apply:", "Ignore", &replica_set()),
        ("PATCH", "apply:", "Warn", &partly_misspelt),
        ("PUT", "", "Strict", &misspelt),
    ] {
        let path = format!("{patch_prefix}{path}?fieldManager=m&fieldValidation={validation}");
        let (status, _) = as_admin(&api, method, &path, &body.to_string()).await;
        assert_eq!(status, 400, "{path} {body}");
    }
    assert_eq!(
        as_admin(&api, "GET", &path, "").await.1["spec"]["replicas"],
        3
    );
}

#[tokio::test]
async fn pod_subresources_reject_a_wrong_uid() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let spec = json!({"containers": [{"name": "a", "image": "b"}]});
    create(&api, PODS, json!({"spec": spec})).await;
    for subresource in ["status", "resize", "ephemeralcontainers"] {
        let path = format!("strategic:{PODS}/one/{subresource}");
        let (status, body) =
            as_admin(&api, "PATCH", &path, r#"{"metadata":{"uid":"other"}}"#).await;
        assert!(
            status == 422 && body.to_string().contains("metadata.uid"),
            "{subresource}: {body}"
        );
    }
}

#[tokio::test]
async fn a_stale_write_does_not_bring_back_a_deleted_object() {
    let api = with_default_namespace(server(authority(), None).await).await;
    for (method, prefix, group, resource) in [
        ("PUT", "", "apis/rbac.authorization.k8s.io", "roles"),
        ("PUT", "", "apis/coordination.k8s.io", "leases"),
        ("PATCH", "apply:", "api", "secrets"),
    ] {
        let collection = format!("/{group}/v1/namespaces/default/{resource}");
        let old = create(&api, &collection, json!({})).await;
        as_admin(&api, "DELETE", &format!("{collection}/one"), "").await;
        let path = format!("{prefix}{collection}/one?fieldManager=m");
        for (uid, expected) in [(&old["metadata"]["uid"], 409), (&Value::Null, 201)] {
            let body = json!({"apiVersion": old["apiVersion"], "kind": old["kind"], "metadata": {"name": "one", "uid": uid}});
            let (status, _) = as_admin(&api, method, &path, &body.to_string()).await;
            assert_eq!(status, expected, "{body}");
        }
    }
}

#[tokio::test]
async fn finalizing_a_namespace_with_a_wrong_uid_is_a_conflict() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let path = "/api/v1/namespaces/default/finalize";
    let body = r#"{"metadata":{"name":"default","uid":"other"}}"#;
    assert_eq!(as_admin(&api, "PUT", path, body).await.0, 409);
}

#[tokio::test]
async fn a_table_does_not_show_an_empty_reclaim_policy_as_delete() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    create(
        &api,
        classes,
        json!({"provisioner": "p", "reclaimPolicy": ""}),
    )
    .await;
    let request = Request::get(classes)
        .header("accept", "application/json;as=Table;g=meta.k8s.io;v=v1")
        .extension(admin())
        .body(full_body(""));
    let body = api.handle(request.unwrap()).await.into_body();
    let table = parse_body(&body.collect().await.unwrap().to_bytes());
    // The third column is RECLAIMPOLICY.
    assert_eq!(table["rows"][0]["cells"][2], "");
}

#[tokio::test]
async fn equal_owner_references_are_merged() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let owner = |name| json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": "u"});
    let owned =
        |names: [&'static str; 3]| json!({"metadata": {"ownerReferences": names.map(owner)}});
    let created = create(&api, CONFIG_MAPS, owned(["a", "a", "a"])).await;
    assert_eq!(created["metadata"]["ownerReferences"], json!([owner("a")]));

    let target = ("merge-patch+json", &*format!("{CONFIG_MAPS}/one"));
    let (_, warnings, patched) = patch(&api, admin(), target, &owned(["a", "b", "a"])).await;
    assert_eq!(
        patched["metadata"]["ownerReferences"],
        json!([owner("a"), owner("b")])
    );
    assert!(warnings.contains("duplicate entries"), "{warnings}");
}

#[tokio::test]
async fn a_binding_with_a_stale_version_gets_a_warning() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let spec = json!({"containers": [{"name": "a", "image": "b"}]});
    let pod = create(&api, PODS, json!({"spec": spec})).await;
    for (version, has_warning) in [
        (&pod["metadata"]["resourceVersion"], false),
        (&json!("1"), true),
    ] {
        let binding = json!({"metadata": {"name": "one", "resourceVersion": version}, "target": {"name": "n"}});
        let request = Request::post(format!("{PODS}/one/binding?dryRun=All"));
        let (status, warnings, _) = send(&api, admin(), ("json", request), &binding).await;
        assert_eq!(
            (status, warnings.contains("Kubernetes refuses")),
            (201, has_warning)
        );
    }
}

#[tokio::test]
async fn a_pod_gets_the_zone_and_region_of_its_node() {
    const ZONE: &str = "topology.kubernetes.io/zone";
    const REGION: &str = "topology.kubernetes.io/region";
    let api = with_default_namespace(server(authority(), None).await).await;
    let labels = json!({ZONE: "cellar", REGION: "home", "other": "x"});
    create(
        &api,
        "/api/v1/nodes",
        json!({"metadata": {"labels": labels}}),
    )
    .await;
    let mut pod = json!({"metadata": {"labels": {ZONE: "own"}}, "spec": {"containers": [{"name": "a", "image": "b"}]}});
    create(&api, PODS, pod.clone()).await;
    let binding = json!({"metadata": {"labels": {"bound": "yes"}}, "target": {"name": "one"}});
    create(&api, &format!("{PODS}/one/binding"), binding).await;
    let (_, bound) = as_admin(&api, "GET", &format!("{PODS}/one"), "").await;
    let expected = json!({ZONE: "cellar", REGION: "home", "bound": "yes"});
    assert_eq!(bound["metadata"]["labels"], expected);

    pod["spec"]["nodeName"] = "one".into();
    pod["metadata"]["name"] = "two".into();
    let (_, named) = as_admin(&api, "POST", PODS, &pod.to_string()).await;
    assert_eq!(
        named["metadata"]["labels"],
        json!({ZONE: "cellar", REGION: "home"})
    );
}

#[tokio::test]
async fn a_binding_keeps_the_order_of_conditions() {
    let api = with_default_namespace(server(authority(), None).await).await;
    create(
        &api,
        PODS,
        json!({"spec": {"containers": [{"name": "a", "image": "b"}]}}),
    )
    .await;
    let status = r#"{"status":{"conditions":[{"type":"PodScheduled","status":"False"},{"type":"A","status":"False"}]}}"#;
    as_admin(&api, "PATCH", &format!("merge:{PODS}/one/status"), status).await;
    create(
        &api,
        &format!("{PODS}/one/binding"),
        json!({"target": {"name": "n"}}),
    )
    .await;
    let (_, pod) = as_admin(&api, "GET", &format!("{PODS}/one"), "").await;
    assert_eq!(pod["status"]["conditions"][0]["status"], "True", "{pod}");
}

#[tokio::test]
async fn an_unchanged_service_without_a_status_keeps_its_version() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let services = "/api/v1/namespaces/default/services";
    create(&api, services, json!({"spec": {"ports": [{"port": 80}]}})).await;
    let path = format!("merge:{services}/one");
    let status = format!("{path}/status");
    as_admin(
        &api,
        "PATCH",
        &status,
        r#"{"status":{"conditions":[{"type":"A"}]}}"#,
    )
    .await;
    let (_, emptied) = as_admin(&api, "PATCH", &status, r#"{"status":null}"#).await;
    assert_eq!(as_admin(&api, "PATCH", &path, "{}").await, (200, emptied));
}

#[tokio::test]
async fn a_scale_with_a_malformed_status_gets_a_warning() {
    let api = with_default_namespace(server(authority(), None).await).await;
    create(&api, REPLICA_SETS, replica_set()).await;
    let request = Request::put(format!("{REPLICA_SETS}/one/scale"));
    let scale = json!({"spec": {"replicas": 2}, "status": "Failure"});
    let (status, warnings, _) = send(&api, admin(), ("json", request), &scale).await;
    assert!(
        status == 200 && warnings.contains("Kubernetes refuses"),
        "{warnings}"
    );
}

#[tokio::test]
async fn a_second_deletion_keeps_the_generation_and_the_order_of_finalizers() {
    let api = with_default_namespace(server(authority(), None).await).await;
    let finalizers = json!(["orphan", "e.com/a"]);
    let spec = json!({"nodeName": "n", "containers": [{"name": "a", "image": "b"}]});
    create(
        &api,
        PODS,
        json!({"metadata": {"finalizers": finalizers}, "spec": spec}),
    )
    .await;
    for seconds in [600, 300] {
        let path = format!("{PODS}/one?propagationPolicy=Orphan&gracePeriodSeconds={seconds}");
        let (_, pod) = as_admin(&api, "DELETE", &path, "").await;
        assert_eq!(pod["metadata"]["deletionGracePeriodSeconds"], seconds);
        assert_eq!(pod["metadata"]["generation"], 2);
        assert_eq!(pod["metadata"]["finalizers"], finalizers);
    }
}
