//! Quotas, budgets and refused fields, with no controller to correct a wrong count.

use crate::ask::{ask, prepared};
use crate::server::{authority, config};
use caravel_apiserver::ApiServer;
use caravel_store::Store;
use futures::future::join_all;
use serde_json::{Value, json};
use std::sync::Arc;

const CORE: &str = "/api/v1/namespaces/default";

/// Two servers over one store: they take no turns with each other.
async fn servers() -> [Arc<ApiServer>; 2] {
    let (store, authority) = (Store::memory().await.unwrap(), authority());
    let server = || {
        let mut config = config(store.clone(), authority.clone(), None);
        config.admission.legacy_token_secrets = true;
        ApiServer::new(config).unwrap()
    };
    [prepared(server()).await, server()]
}

async fn post(api: &Arc<ApiServer>, path: String, object: Value) -> (u16, Value) {
    ask(api, "POST", &path, &object.to_string()).await
}

async fn with_status(api: &Arc<ApiServer>, path: String, object: Value, status: Value) {
    let (code, made) = post(api, path.clone(), object).await;
    assert_eq!(code, 201, "{made}");
    let path = format!(
        "merge:{path}/{}/status",
        made["metadata"]["name"].as_str().unwrap()
    );
    assert_eq!(
        ask(api, "PATCH", &path, &json!({"status": status}).to_string())
            .await
            .0,
        200
    );
}

fn pod(number: usize) -> Value {
    json!({"metadata": {"name": format!("p{number}")}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "a"}]}})
}

fn count(answers: &[(u16, Value)], code: u16) -> usize {
    answers.iter().filter(|answer| answer.0 == code).count()
}

#[tokio::test]
async fn concurrent_writers_fill_a_quota_exactly() {
    let apis = servers().await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "20"}}});
    with_status(
        &apis[0],
        format!("{CORE}/resourcequotas"),
        quota,
        json!({"used": {"pods": "0"}}),
    )
    .await;
    assert_eq!(
        post(&apis[0], format!("{CORE}/pods?dryRun=All"), pod(99))
            .await
            .0,
        201
    );
    let answers =
        join_all((0..50).map(|n| post(&apis[n % 2], format!("{CORE}/pods"), pod(n)))).await;
    assert_eq!([count(&answers, 201), count(&answers, 403)], [20, 30]);
    assert_eq!(
        post(&apis[0], format!("{CORE}/pods"), pod(99)).await.1["message"],
        "pods \"p99\" is forbidden: exceeded quota: q, requested: pods=1, used: pods=20, limited: pods=20"
    );
}

#[tokio::test]
async fn concurrent_evictions_spend_a_budget_exactly() {
    let apis = servers().await;
    for n in 0..8 {
        let ready =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        with_status(&apis[0], format!("{CORE}/pods"), pod(n), ready).await;
    }
    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 5, "selector": {}}});
    with_status(
        &apis[0],
        "/apis/policy/v1/namespaces/default/poddisruptionbudgets".into(),
        budget,
        json!({"observedGeneration": 1, "disruptionsAllowed": 3}),
    )
    .await;
    let answers = join_all((0..8).map(|n| {
        post(
            &apis[n % 2],
            format!("{CORE}/pods/p{n}/eviction"),
            json!({}),
        )
    }))
    .await;
    assert_eq!([count(&answers, 201), count(&answers, 429)], [3, 5]);
    let pods = ask(&apis[0], "GET", &format!("{CORE}/pods"), "")
        .await
        .1
        .to_string();
    assert_eq!(pods.matches("EvictionByEvictionAPI").count(), 3);
}

#[tokio::test]
async fn what_nothing_enforces_is_refused_by_name() {
    let [api, _] = servers().await;
    for (field, value, refused) in [
        ("hostUsers", json!(true), None),
        ("hostUsers", json!(false), Some("spec.hostUsers")),
        (
            "securityContext",
            json!({"appArmorProfile": {"type": "Unconfined"}}),
            None,
        ),
        (
            "securityContext",
            json!({"appArmorProfile": {"type": "RuntimeDefault"}}),
            Some("spec.securityContext.appArmorProfile.type"),
        ),
        (
            "volumes",
            json!([{"name": "v", "emptyDir": {"medium": "HugePages-2Mi"}}]),
            Some("spec.volumes[0].emptyDir.medium"),
        ),
    ] {
        let mut pod = pod(0);
        pod["spec"][field] = value;
        let (_, answer) = post(&api, format!("{CORE}/pods?dryRun=All"), pod).await;
        assert_eq!(
            answer["details"]["causes"][0]["field"].as_str(),
            refused,
            "{answer}"
        );
    }
}

#[tokio::test]
async fn a_legacy_token_secret_is_made_and_mounted() {
    let [api, _] = servers().await;
    let (_, pod) = post(&api, format!("{CORE}/pods"), pod(0)).await;
    let name = pod["spec"]["volumes"][0]["secret"]["secretName"]
        .as_str()
        .unwrap();
    assert_eq!(
        ask(&api, "GET", &format!("{CORE}/secrets/{name}"), "")
            .await
            .1["type"],
        "kubernetes.io/service-account-token"
    );
}

#[tokio::test]
async fn a_controller_may_copy_what_a_user_is_refused() {
    let [api, _] = servers().await;
    let mut pod = pod(0);
    pod["metadata"]["annotations"] =
        json!({"container.apparmor.security.beta.kubernetes.io/c": "runtime/default"});
    assert_eq!(post(&api, format!("{CORE}/pods"), pod.clone()).await.0, 422);
    let mut controller = caravel_auth::UserInfo::controller("replicaset-controller");
    controller.groups.push("system:masters".into());
    let pods = caravel_api::kinds::by_resource("", "v1", "pods").unwrap();
    api.internal(controller, None)
        .create(pods, "default", pod)
        .await
        .unwrap();
}
