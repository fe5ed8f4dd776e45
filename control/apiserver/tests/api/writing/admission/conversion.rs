//! Tests of a CRD whose versions are converted by a webhook. A Site with `address: "a:1"` in v1 has
//! `host: a` and `port: "1"` in v2.
//!
//! A prefix of a request's path, such as `merge:`, selects the kind of patch.

use super::webhook_server::WebhookServer;
use super::*;
use http_body_util::BodyExt;
use std::sync::atomic::Ordering;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/sites.example.com";
const V1: &str = "/apis/example.com/v1/namespaces/default/sites";
const V2: &str = "/apis/example.com/v2/namespaces/default/sites";
/// A JSON Patch of the CRD that makes v2 its storage version. Existing objects stay stored as v1.
const STORE_AS_V2: &str = r#"[{"op":"add","path":"/spec/versions/0/storage","value":false},{"op":"add","path":"/spec/versions/1/storage","value":true}]"#;

/// Starts an API server and a webhook server. The API server has the CRD, whose storage version is
/// v1, and one Site named `a`.
async fn cluster() -> (Arc<ApiServer>, Arc<WebhookServer>) {
    let (api, server) = (api().await, WebhookServer::start().await);
    let (text, names) = (
        json!({"type": "string"}),
        json!({"plural": "sites", "singular": "site", "kind": "Site", "listKind": "SiteList"}),
    );
    let schema =
        |fields: Value| json!({"openAPIV3Schema": {"type": "object", "properties": fields}});
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": names, "versions": [
        {"name": "v1", "served": true, "storage": true, "schema": schema(json!({"address": text}))},
        {"name": "v2", "served": true, "storage": false, "schema": schema(json!({"host": text, "port": text})), "selectableFields": [{"jsonPath": ".port"}]}],
        "conversion": {"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": server.client_config("convert")}}});
    create(
        &api,
        CRDS,
        json!({"metadata": {"name": "sites.example.com"}, "spec": spec}),
    )
    .await;
    // No controllers run here, so the test itself marks the CRD as established.
    let status = json!({"status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]}});
    patch(&api, &format!("merge:{CRD}/status"), &status.to_string()).await;
    create(&api, V1, json!({"apiVersion": "example.com/v1", "kind": "Site", "metadata": {"name": "a", "finalizers": ["a.b/c"]}, "address": "a:1"})).await;
    (api, server)
}

fn site(name: &str, port: &str) -> Value {
    json!({"apiVersion": "example.com/v2", "kind": "Site", "metadata": {"name": name}, "host": name, "port": port})
}

async fn get(api: &Arc<ApiServer>, path: &str) -> Value {
    let (code, body) = as_admin(api, "GET", path, "").await;
    assert_eq!(code, 200, "{body}");
    body
}

/// Sends a patch, asserts that it succeeds, and returns the patched object.
async fn patch(api: &Arc<ApiServer>, path: &str, body: &str) -> Value {
    let (code, object) = as_admin(api, "PATCH", path, body).await;
    assert_eq!(code, 200, "{object}");
    object
}

async fn list(api: &Arc<ApiServer>, path: &str) -> Vec<Value> {
    get(api, path).await["items"].as_array().unwrap().clone()
}

#[tokio::test]
async fn every_verb_converts() {
    let (api, server) = cluster().await;
    assert_eq!(get(&api, &format!("{V1}/a")).await["address"], "a:1");
    assert!(
        server.take_requests().is_empty(),
        "the storage version needs no webhook"
    );
    // Get, create, patch and apply through v2. A list in v1 must then show the converted results.
    assert_eq!(get(&api, &format!("{V2}/a")).await["host"], "a");
    assert_eq!(create(&api, V2, site("b", "2")).await["port"], "2");
    let patched = patch(&api, &format!("merge:{V2}/a"), r#"{"port":"3"}"#).await;
    assert_eq!(patched["host"], "a");
    let apply_b = format!("apply:{V2}/b?fieldManager=m&force=true");
    patch(&api, &apply_b, &site("b", "4").to_string()).await;
    let items = list(&api, V1).await;
    assert_eq!(items[0]["address"], "a:3");
    assert_eq!(items[1]["address"], "b:4");
    // Discard the recorded webhook calls, and select by a field that only v2 has.
    server.take_requests();
    let items = list(&api, &format!("{V2}?fieldSelector=port=4")).await;
    assert_eq!(items.len(), 1);
    assert_eq!(items[0]["host"], "b");
    assert_eq!(
        server.take_requests().len(),
        1,
        "a list needs only one ConversionReview"
    );
    // Deleting by the same selector must remove `b`, and must not mark `a` for deletion.
    as_admin(&api, "DELETE", &format!("{V2}?fieldSelector=port=4"), "").await;
    let items = list(&api, V1).await;
    assert_eq!(items.len(), 1);
    assert!(items[0]["metadata"]["deletionTimestamp"].is_null());

    // The mutating webhook `port` sets the v2 field `port` to 443.
    let only_v2 = json!({"rules": [rule_for("v2")]});
    super::webhooks::configure(&api, &server, "mutating", &[("port", only_v2)]).await;
    let patched = patch(&api, &format!("merge:{V1}/a"), r#"{"address":"c:5"}"#).await;
    assert_eq!(
        patched["address"], "c:443",
        "an admission webhook sees the version that its rule names: {patched}"
    );
}

/// An admission rule that matches the Sites of one version.
fn rule_for(version: &str) -> Value {
    caravel_schema::patch::merge::apply(&rules(&["sites"])[0], &json!({"apiVersions": [version]}))
}

#[tokio::test]
async fn a_watch_applies_its_selector_to_converted_objects() {
    let (api, _server) = cluster().await;
    let request =
        http::Request::get(format!("{V2}?watch=1&fieldSelector=port=1")).extension(admin());
    let mut body = api
        .handle(request.body(full_body("")).unwrap())
        .await
        .into_body();
    // Each row is written in v1, and the watch selects by the v2 field `port`. The first row
    // changes nothing, so its event is the watch's initial one.
    for (address, expected) in [
        ("a:1", "ADDED"),
        ("b:1", "MODIFIED"),
        ("b:2", "DELETED"),
        ("c:1", "ADDED"),
    ] {
        as_admin(
            &api,
            "PATCH",
            &format!("merge:{V1}/a"),
            &json!({"address": address}).to_string(),
        )
        .await;
        let event = crate::support::ask::parse_body(
            &body.frame().await.unwrap().unwrap().into_data().unwrap(),
        );
        let (host, _port) = address.split_once(':').unwrap();
        assert_eq!(event["type"], expected, "{event}");
        assert_eq!(event["object"]["host"], host, "{event}");
    }
}

#[tokio::test]
async fn controllers_delete_and_finalize_while_the_webhook_is_down() {
    let (api, server) = cluster().await;
    patch(&api, &format!("json:{CRD}"), STORE_AS_V2).await;
    // The Site `a` is still stored as v1, so a client cannot read it in v2 without the webhook.
    server.broken.store(true, Ordering::SeqCst);
    assert_response(
        &as_admin(&api, "GET", V2, "").await,
        500,
        "conversion webhook for example.com/v1, Kind=Site failed",
    );
    let resource_type = api
        .store()
        .snapshot()
        .catalog()
        .by_resource("example.com", "v2", "sites")
        .unwrap()
        .clone();
    // The garbage collector's deletion must work on the stored v1 object. The Site has a finalizer,
    // so it is only marked.
    let collector = api.internal(UserInfo::controller("generic-garbage-collector"), None);
    let marked = collector
        .delete(resource_type.clone(), "default", "a", &Default::default())
        .await
        .unwrap();
    let mut object: Value = serde_json::from_slice(&marked.json).unwrap();
    assert_eq!(object["address"], "a:1");
    // Removing the finalizer must complete the deletion, again without the webhook. The update is
    // sent for the v2 resource type, so it names v2, although its fields are those of v1.
    object["apiVersion"] = "example.com/v2".into();
    object["metadata"]["finalizers"] = json!([]);
    assert!(
        collector
            .update(resource_type, "default", object)
            .await
            .unwrap()
            .deleted
    );
}

#[tokio::test]
async fn an_unchanged_write_moves_an_object_to_the_storage_version() {
    let (api, server) = cluster().await;
    patch(&api, &format!("json:{CRD}"), STORE_AS_V2).await;
    patch(&api, &format!("merge:{V1}/a"), "{}").await;
    // With the webhook down, v2 can be read only if the empty patch has stored the object as v2.
    server.broken.store(true, Ordering::SeqCst);
    assert_eq!(get(&api, &format!("{V2}/a")).await["host"], "a");
}

#[tokio::test]
async fn quota_conflicts_do_not_call_webhooks_again() {
    let (api, server) = cluster().await;
    let (quotas, count) = (
        "/api/v1/namespaces/default/resourcequotas",
        "count/sites.example.com",
    );
    create(
        &api,
        quotas,
        json!({"metadata": {"name": "q"}, "spec": {"hard": {count: "100"}}}),
    )
    .await;
    let status = json!({"status": {"hard": {count: "100"}, "used": {count: "1"}}});
    as_admin(
        &api,
        "PATCH",
        &format!("merge:{quotas}/q/status"),
        &status.to_string(),
    )
    .await;
    let only_v2 = json!({"rules": [rule_for("v2")]});
    super::webhooks::configure(&api, &server, "validating", &[("allow", only_v2)]).await;
    // With a slow webhook the creates overlap, so their quota updates conflict and are retried.
    // Each create must still be converted once and validated once.
    server.slow.store(true, Ordering::SeqCst);
    let creates = (0..20).map(|n| create(&api, V2, site(&format!("s{n}"), "1")));
    futures::future::join_all(creates).await;
    let requests = server.take_requests();
    // A conversion request has a `desiredAPIVersion`, and an admission request has an `operation`.
    let calls = |field: &str, value: &str| {
        requests
            .iter()
            .filter(|request| request[field] == value)
            .count()
    };
    assert_eq!(calls("desiredAPIVersion", "example.com/v1"), 20);
    assert_eq!(calls("operation", "CREATE"), 20);
}
