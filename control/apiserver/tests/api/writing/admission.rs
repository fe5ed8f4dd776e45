//! Tests of admission webhooks, admission policies and conversion webhooks, against a webhook
//! server on loopback. This file holds their shared helpers.

mod conversion;
mod fencing;
mod ingresses;
mod monitors;
mod network;
mod policies;
mod webhook_server;
mod webhooks;

use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};
use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use serde_json::{Value, json};
use std::sync::Arc;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ADMISSION_API: &str = "/apis/admissionregistration.k8s.io/v1";

/// Starts an API server in this process.
async fn api() -> Arc<ApiServer> {
    let audit_log = None;
    with_default_namespace(server(authority(), audit_log).await).await
}

async fn post(api: &Arc<ApiServer>, path: &str, object: Value) -> (u16, Value) {
    as_admin(api, "POST", path, &object.to_string()).await
}

/// Creates an object, and asserts that this succeeds.
async fn create(api: &Arc<ApiServer>, path: &str, object: Value) -> Value {
    let (code, created) = post(api, path, object).await;
    assert_eq!(code, 201, "{created}");
    created
}

/// The status code and the `Warning` headers of a POST by `user`.
async fn post_as(api: &Arc<ApiServer>, user: UserInfo, path: &str, object: Value) -> (u16, String) {
    let request = http::Request::post(path)
        .header("content-type", "application/json")
        .extension(user);
    let response = api
        .handle(request.body(full_body(object.to_string())).unwrap())
        .await;
    let warnings = response.headers().get_all("warning").iter();
    (
        response.status().as_u16(),
        warnings.map(|warning| warning.to_str().unwrap()).collect(),
    )
}

/// The status code of a merge patch by `user`.
async fn patch_as(api: &Arc<ApiServer>, user: UserInfo, path: &str, patch: &Value) -> u16 {
    let request = http::Request::patch(path)
        .header("content-type", "application/merge-patch+json")
        .extension(user);
    let request = request.body(full_body(patch.to_string())).unwrap();
    api.handle(request).await.status().as_u16()
}

fn tenant() -> UserInfo {
    UserInfo::new("tenant", &["system:authenticated"])
}

/// Gives [`tenant`] the RBAC `rule` in a namespace, or in the whole cluster if that is empty.
async fn grant(api: &Arc<ApiServer>, namespace: &str, rule: Value) {
    const GROUP: &str = "rbac.authorization.k8s.io";
    let metadata = json!({"generateName": "a"});
    let roles = format!("/apis/{GROUP}/v1/clusterroles");
    let role = create(api, &roles, json!({"metadata": metadata, "rules": [rule]})).await;
    let bindings = match namespace {
        "" => format!("/apis/{GROUP}/v1/clusterrolebindings"),
        _ => format!("/apis/{GROUP}/v1/namespaces/{namespace}/rolebindings"),
    };
    let binding = json!({
        "metadata": metadata,
        "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": role["metadata"]["name"]},
        "subjects": [{"apiGroup": GROUP, "kind": "User", "name": "tenant"}],
    });
    create(api, &bindings, binding).await;
}

fn admin() -> UserInfo {
    UserInfo::new("admin", &["system:masters"])
}

fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"a": "1"}})
}

/// Admission rules that match every operation on `resources`.
fn rules(resources: &[&str]) -> Value {
    json!([{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources}])
}

/// Asserts that a response has this status code, and a message that contains `text`.
#[track_caller]
fn assert_response(response: &(u16, Value), code: u16, text: &str) {
    let message = response.1["message"].as_str().unwrap_or_default();
    assert!(
        response.0 == code && message.contains(text),
        "expected {code} with {text:?}: {response:?}"
    );
}

#[tokio::test]
async fn an_undecodable_class_does_not_block_objects_that_need_a_default_class() {
    use caravel_store::{Change, Expect, Txn};

    let api = api().await;
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let ingress = json!({"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}});
    let pod = json!({"containers": [{"name": "c", "image": "i"}]});
    // The first three columns describe a broken class: its API version, its kind, and the field
    // that gets a value of the wrong type. The last two are the path and the spec of an object to
    // create. Admission looks up the default class for that object.
    #[rustfmt::skip] // a table
    let cases = [
        ("scheduling.k8s.io/v1", "PriorityClass", "value", "/api/v1/namespaces/default/pods", pod),
        ("storage.k8s.io/v1", "StorageClass", "parameters", "/api/v1/namespaces/default/persistentvolumeclaims", claim),
        ("networking.k8s.io/v1", "IngressClass", "spec", "/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress),
    ];
    for (api_version, kind, field, path, spec) in cases {
        let mut class =
            json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "broken"}});
        class[field] = "undecodable".into();
        let resource_type = caravel_api::kinds::by_api_version(api_version, kind).unwrap();
        // The API would refuse this class, so it is written directly to the store.
        let put = Change::Put {
            key: resource_type.key("", "broken"),
            expect: Expect::Any,
            object: caravel_api::Encoded::new(class.to_string()).unwrap(),
        };
        api.store().commit(Txn::new().with(put)).await.unwrap();
        // This is the check: `create` asserts that the object is admitted.
        create(&api, path, json!({"metadata": {"name": "o"}, "spec": spec})).await;
    }
}
