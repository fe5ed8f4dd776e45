//! Tests of a CRD whose versions are converted by a webhook. A Site with `address: "a:1"` in v1 has
//! `host: a` and `port: "1"` in v2.
//!
//! A prefix of a request's path, such as `merge:`, selects the kind of patch.

use super::webhook_server::WebhookServer;
use super::*;
use http_body_util::BodyExt;
use std::sync::atomic::Ordering;

const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/sites.example.com";
const V1: &str = "/apis/example.com/v1/namespaces/default/sites";
const V2: &str = "/apis/example.com/v2/namespaces/default/sites";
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
        CRD.rsplit_once('/').unwrap().0,
        json!({"metadata": {"name": "sites.example.com"}, "spec": spec}),
    )
    .await;
    let status = json!({"status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]}});
    assert_eq!(
        as_admin(
            &api,
            "PATCH",
            &format!("merge:{CRD}/status"),
            &status.to_string()
        )
        .await
        .0,
        200
    );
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

#[tokio::test]
async fn every_verb_converts() {
    let (api, server) = cluster().await;
    assert_eq!(get(&api, &format!("{V1}/a")).await["address"], "a:1");
    assert!(
        server.take_requests().is_empty(),
        "the storage version needs no webhook"
    );
    assert_eq!(get(&api, &format!("{V2}/a")).await["host"], "a");
    assert_eq!(create(&api, V2, site("b", "2")).await["port"], "2");
    assert_eq!(
        as_admin(&api, "PATCH", &format!("merge:{V2}/a"), r#"{"port":"3"}"#)
            .await
            .1["host"],
        "a"
    );
    let applied = as_admin(
        &api,
        "PATCH",
        &format!("apply:{V2}/b?fieldManager=m&force=true"),
        &site("b", "4").to_string(),
    )
    .await;
    assert_eq!(applied.0, 200, "{applied:?}");
    let items = get(&api, V1).await["items"].take();
    assert_eq!(
        json!([items[0]["address"], items[1]["address"]]),
        json!(["a:3", "b:4"])
    );
    server.take_requests();
    let items = get(&api, &format!("{V2}?fieldSelector=port=4")).await["items"].take();
    assert_eq!(json!([items[0]["host"], items[1]]), json!(["b", null]));
    assert_eq!(
        server.take_requests().len(),
        1,
        "a list needs only one ConversionReview"
    );
    as_admin(&api, "DELETE", &format!("{V2}?fieldSelector=port=4"), "").await;
    let items = get(&api, V1).await["items"].take();
    assert_eq!(
        json!([items[0]["metadata"]["deletionTimestamp"], items[1]]),
        json!([null, null])
    );

    // The mutating webhook `port` sets the v2 field `port` to 443.
    let only_v2 = json!({"rules": [rule_for("v2")]});
    super::webhooks::configure(&api, &server, "mutating", &[("port", only_v2)]).await;
    let patched = as_admin(
        &api,
        "PATCH",
        &format!("merge:{V1}/a"),
        r#"{"address":"c:5"}"#,
    )
    .await
    .1;
    assert_eq!(
        patched["address"], "c:443",
        "an admission webhook sees the version that its rule names: {patched}"
    );
}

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
        assert_eq!(
            json!([event["type"], event["object"]["host"]]),
            json!([expected, &address[..1]]),
            "{event}"
        );
    }
}

#[tokio::test]
async fn controllers_delete_and_finalize_while_the_webhook_is_down() {
    let (api, server) = cluster().await;
    assert_eq!(
        as_admin(&api, "PATCH", &format!("json:{CRD}"), STORE_AS_V2)
            .await
            .0,
        200
    );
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
    let collector = api.internal(UserInfo::controller("generic-garbage-collector"), None);
    let marked = collector
        .delete(resource_type.clone(), "default", "a", &Default::default())
        .await
        .unwrap();
    let mut object: Value = serde_json::from_slice(&marked.json).unwrap();
    assert_eq!(object["address"], "a:1");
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
    assert_eq!(
        as_admin(&api, "PATCH", &format!("json:{CRD}"), STORE_AS_V2)
            .await
            .0,
        200
    );
    assert_eq!(
        as_admin(&api, "PATCH", &format!("merge:{V1}/a"), "{}")
            .await
            .0,
        200
    );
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
    let calls = |field: &str, value: &str| {
        requests
            .iter()
            .filter(|request| request[field] == value)
            .count()
    };
    assert_eq!(
        (
            calls("desiredAPIVersion", "example.com/v1"),
            calls("operation", "CREATE")
        ),
        (20, 20)
    );
}
