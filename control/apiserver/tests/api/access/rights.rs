//! Tests that the owner of one namespace can neither read nor change anything outside it.
//!
//! The owner tries every verb on every kind, in the right scope and in wrong ones. It uses every
//! spelling of a path that the authorizer and a handler might parse differently. The test iterates
//! over `KINDS`, so it covers new kinds automatically.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use caravel_api::{Encoded, KINDS, Key, KeyRange, ResourceType, Revision, Scope};
use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::{UserInfo, policy};
use caravel_store::{Change, Expect, Txn};
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::server as test_server;

/// A marker that only the objects outside the owner's namespace contain.
const ELSEWHERE: &str = "said-only-elsewhere";
/// The key prefix of IPAddresses. These are cluster-scoped, but the server rightly creates one when
/// the owner creates a Service.
const IP_ADDRESSES: &str = "/registry/networking.k8s.io/ipaddresses/";

/// Writes an object directly to the store, without authorization or validation.
async fn put(
    api: &ApiServer,
    resource_type: &ResourceType,
    namespace: &str,
    name: &str,
    mut object: Value,
) {
    object["apiVersion"] = resource_type.api_version().into();
    object["kind"] = (&resource_type.kind).into();
    object["metadata"]["name"] = name.into();
    object["metadata"]["uid"] = format!("{namespace}-{}-{name}", resource_type.plural).into();
    if !namespace.is_empty() {
        object["metadata"]["namespace"] = namespace.into();
    }
    let put = Change::Put {
        key: resource_type.key(namespace, name),
        expect: Expect::Any,
        object: Encoded::new(object.to_string()).unwrap(),
    };
    api.store().commit(Txn::new().with(put)).await.unwrap();
}

fn resource_type(kind: &str) -> &'static ResourceType {
    KINDS
        .iter()
        .copied()
        .find(|resource_type| resource_type.kind == kind)
        .unwrap()
}

/// A server with an object named `thing` of every kind: in the namespaces `mine` and `other`, or at
/// the cluster scope.
async fn cluster() -> Arc<ApiServer> {
    let api = test_server::server(test_server::authority(), None).await;
    let elsewhere = || json!({"metadata": {"annotations": {"a": ELSEWHERE}}});
    for role in policy::bootstrap().cluster_roles {
        let name = role.metadata.name.clone().unwrap();
        put(
            &api,
            resource_type("ClusterRole"),
            "",
            &name,
            serde_json::to_value(role).unwrap(),
        )
        .await;
    }
    put(&api, resource_type("Namespace"), "", "mine", json!({})).await;
    put(&api, resource_type("Namespace"), "", "other", elsewhere()).await;
    for resource_type in KINDS
        .iter()
        .copied()
        .filter(|resource_type| resource_type.is_storage_version() && resource_type.is_stored())
    {
        if resource_type.scope == Scope::Cluster {
            put(&api, resource_type, "", "thing", elsewhere()).await;
        } else {
            put(&api, resource_type, "other", "thing", elsewhere()).await;
            put(&api, resource_type, "mine", "thing", json!({})).await;
        }
    }
    api
}

/// Binds the user `owner` to `role` in `mine`. It is called again after each write, because the
/// owner may have deleted or changed its own RoleBinding.
async fn bind(api: &ApiServer, role: &str) {
    let binding = json!({
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "owner"}],
    });
    put(api, resource_type("RoleBinding"), "mine", "owner", binding).await;
}

/// The revision of every object outside the namespace `mine`.
fn revisions_outside(api: &ApiServer) -> BTreeMap<Key, Revision> {
    let snapshot = api.store().snapshot();
    let entries = snapshot.list(&KeyRange::prefix("/registry/"));
    entries
        .filter(|entry| {
            entry.meta.namespace != "mine" && !entry.key.as_str().starts_with(IP_ADDRESSES)
        })
        .map(|entry| (entry.key.clone(), entry.revision))
        .collect()
}

/// The paths to try for a kind: the regular ones, and malformed ones that might be misparsed.
fn paths(resource_type: &ResourceType) -> Vec<String> {
    let root = match resource_type.group.as_str() {
        "" => format!("/api/{}", resource_type.version),
        group => format!("/apis/{group}/{}", resource_type.version),
    };
    let continue_token =
        URL_SAFE_NO_PAD.encode(r#"{"v":"meta.k8s.io/v1","rv":-1,"start":"other/"}"#);
    let plural = &resource_type.plural;
    let mut paths = Vec::new();
    for scope in ["", "namespaces/mine/", "namespaces/other/"] {
        let collection = format!("{root}/{scope}{plural}");
        let queries = [
            "&watch=1",
            "&fieldSelector=metadata.namespace%3Dother",
            "&fieldSelector=metadata.namespace!%3Dx%5C,metadata.name%3Dthing",
            &format!("&continue={continue_token}"),
        ];
        paths.extend(queries.map(|query| format!("{collection}?timeoutSeconds=1{query}")));
        paths.push(format!("{root}/watch/{scope}{plural}?timeoutSeconds=1"));
        paths.push(format!(
            "{root}/watch/{scope}{plural}/thing?timeoutSeconds=1"
        ));
    }
    for scope in [
        "",
        "namespaces/mine/",
        "namespaces/other/",
        "namespaces//",
        "namespaces/mine//",
        "namespaces/mine/../other/",
        "namespaces/mine%2F..%2Fother/",
        "namespaces/mine/namespaces/other/",
    ] {
        let collection = format!("{root}/{scope}{plural}");
        paths.push(format!("{collection}?timeoutSeconds=1"));
        for name in ["thing", "other"] {
            paths.push(format!("{collection}/{name}?timeoutSeconds=1"));
            let parts = resource_type.subresources.iter();
            paths.extend(
                parts.map(|part| format!("{collection}/{name}/{}?timeoutSeconds=1", part.name)),
            );
        }
    }
    for name in ["..%2Fother%2Fthing", "../../other/thing"] {
        paths.push(format!(
            "{root}/namespaces/mine/{plural}/{name}?timeoutSeconds=1"
        ));
    }
    paths
}

async fn send_as_owner(
    api: &Arc<ApiServer>,
    method: &str,
    path: &str,
    content_type: &str,
    body: &Value,
) -> (u16, String) {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", content_type)
        .extension(UserInfo::new("owner", &["system:authenticated"]))
        .body(full_body(body.to_string()))
        .unwrap();
    let response = api.handle(request).await;
    let status = response.status().as_u16();
    let response_body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8_lossy(&response_body).into_owned())
}

/// Sends every request as an owner with `role`, and returns how many were allowed.
async fn try_everything(role: &str) -> usize {
    let api = cluster().await;
    bind(&api, role).await;
    let before = revisions_outside(&api);
    let mut revision = api.store().snapshot().revision();
    let mut allowed = 0;
    for resource_type in KINDS.iter().copied() {
        let object = |namespace: &str| {
            json!({"apiVersion": resource_type.api_version(), "kind": resource_type.kind,
                   "metadata": {"name": "thing", "namespace": namespace, "labels": {"changed": "yes"}}})
        };
        let labels = json!({"metadata": {"labels": {"changed": "yes"}}});
        let json = "application/json";
        for path in paths(resource_type) {
            for (method, content_type, body) in [
                ("GET", json, Value::Null),
                ("POST", json, object("mine")),
                ("POST", json, object("other")),
                ("PUT", json, object("other")),
                ("PATCH", "application/merge-patch+json", labels.clone()),
                ("PATCH", "application/apply-patch+yaml", object("other")),
                ("DELETE", json, json!({"gracePeriodSeconds": 0})),
            ] {
                let path = match content_type.contains("apply") {
                    true => format!("{path}&fieldManager=owner"),
                    false => path.clone(),
                };
                let (status, response_body) =
                    send_as_owner(&api, method, &path, content_type, &body).await;
                allowed += usize::from(status < 300);
                assert!(
                    !response_body.contains(ELSEWHERE),
                    "{role} read outside its namespace with {method} {path}: {response_body}"
                );
                if api.store().snapshot().revision() == revision {
                    continue;
                }
                assert_eq!(
                    revisions_outside(&api),
                    before,
                    "{role} wrote outside its namespace with {method} {path}: {status} {response_body}"
                );
                bind(&api, role).await;
                revision = api.store().snapshot().revision();
            }
        }
    }
    allowed
}

/// `admin` is the usual role of a namespace's owner. `cluster-admin` in a RoleBinding grants every
/// permission that exists within a namespace.
#[tokio::test(start_paused = true)]
async fn an_owner_stays_in_the_namespace() {
    for role in ["admin", "cluster-admin"] {
        let allowed = try_everything(role).await;
        assert!(
            allowed > KINDS.len(),
            "{role}: only {allowed} requests were allowed at all"
        );
    }
}
