//! Tests of ResourceQuotas, PodDisruptionBudgets and the admission of pods. No controller runs
//! here, so a quota or a budget that admission has miscounted is not corrected later.
//!
//! A prefix of a request's path, such as `merge:` or `yaml:`, selects the content type.

use crate::server::{authority, config};
use crate::support::ask::{as_admin, with_default_namespace};
use caravel_apiserver::ApiServer;
use caravel_store::Store;
use futures::future::join_all;
use serde_json::{Value, json};
use std::sync::Arc;

/// The path of the namespace `default`, below which its objects of the core API group are.
const CORE: &str = "/api/v1/namespaces/default";

/// Two API servers that share one store. They share no locks, so their writes can conflict.
async fn servers() -> [Arc<ApiServer>; 2] {
    let (store, authority) = (Store::memory().await.unwrap(), authority());
    let server = || {
        let mut config = config(store.clone(), authority.clone(), None);
        config.admission.legacy_token_secrets = true;
        ApiServer::new(config).unwrap()
    };
    [with_default_namespace(server()).await, server()]
}

async fn post(api: &Arc<ApiServer>, path: String, object: Value) -> (u16, Value) {
    as_admin(api, "POST", &path, &object.to_string()).await
}

async fn create_with_status(api: &Arc<ApiServer>, path: String, object: Value, status: Value) {
    let (code, created) = post(api, path.clone(), object).await;
    assert_eq!(code, 201, "{created}");
    let path = format!(
        "merge:{path}/{}/status",
        created["metadata"]["name"].as_str().unwrap()
    );
    assert_eq!(
        as_admin(api, "PATCH", &path, &json!({"status": status}).to_string())
            .await
            .0,
        200
    );
}

fn pod(number: usize) -> Value {
    json!({"metadata": {"name": format!("p{number}")}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "a"}]}})
}

fn count(responses: &[(u16, Value)], code: u16) -> usize {
    responses
        .iter()
        .filter(|response| response.0 == code)
        .count()
}

#[tokio::test]
async fn charging_a_quota_keeps_its_managed_fields() {
    let api = server_with_pod_quota().await;
    let path = format!("{CORE}/resourcequotas/q");
    let (_, before) = as_admin(&api, "GET", &path, "").await;
    assert_eq!(post(&api, format!("{CORE}/pods"), pod(1)).await.0, 201);
    let (_, after) = as_admin(&api, "GET", &path, "").await;
    assert_eq!(after["status"]["used"]["pods"], "1");
    assert!(before["metadata"]["managedFields"].is_array());
    assert_eq!(
        after["metadata"]["managedFields"],
        before["metadata"]["managedFields"]
    );
}

#[tokio::test]
async fn concurrent_writers_fill_a_quota_exactly() {
    let apis = servers().await;
    limit_pods(&apis[0], "20").await;
    // A dry run must not use any of the quota.
    assert_eq!(
        post(&apis[0], format!("{CORE}/pods?dryRun=All"), pod(99))
            .await
            .0,
        201
    );
    let responses =
        join_all((0..50).map(|n| post(&apis[n % 2], format!("{CORE}/pods"), pod(n)))).await;
    assert_eq!([count(&responses, 201), count(&responses, 403)], [20, 30]);
    assert_eq!(
        post(&apis[0], format!("{CORE}/pods"), pod(99)).await.1["message"],
        "pods \"p99\" is forbidden: exceeded quota: q, requested: pods=1, used: pods=20, limited: pods=20"
    );
    // An invalid pod gets its validation error, even though the quota is full.
    let invalid = json!({"metadata": {"name": "invalid"}, "spec": {"containers": []}});
    assert_eq!(post(&apis[0], format!("{CORE}/pods"), invalid).await.0, 422);
}

async fn limit_pods(api: &Arc<ApiServer>, pods: &str) {
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": pods}}});
    let status = json!({"used": {"pods": "0"}});
    create_with_status(api, format!("{CORE}/resourcequotas"), quota, status).await;
}

async fn server_with_pod_quota() -> Arc<ApiServer> {
    let [api, _] = servers().await;
    limit_pods(&api, "999").await;
    api
}

/// Asserts that the quota's usage equals the number of pods, and returns the pods' metadata.
async fn assert_pods_are_charged(api: &Arc<ApiServer>) -> Vec<Value> {
    let (_, quota) = as_admin(api, "GET", &format!("{CORE}/resourcequotas/q"), "").await;
    let (_, pods) = as_admin(api, "GET", &format!("{CORE}/pods"), "").await;
    let pods = pods["items"].as_array().unwrap();
    assert_eq!(quota["status"]["used"]["pods"], pods.len().to_string());
    pods.iter().map(|pod| pod["metadata"].clone()).collect()
}

#[tokio::test]
async fn concurrent_creates_share_their_quota_updates() {
    let api = server_with_pod_quota().await;
    let before = api.store().snapshot().revision().0;
    // Each of 100 pods is created twice.
    let responses =
        join_all((0..200).map(|n| post(&api, format!("{CORE}/pods"), pod(n / 2)))).await;
    assert_eq!([count(&responses, 201), count(&responses, 409)], [100, 100]);
    // Each stored object takes one revision. All but the 100 of the pods are updates of the quota.
    let quota_updates = api.store().snapshot().revision().0 - before - 100;
    assert!(quota_updates < 50, "{quota_updates}");
    let stored = assert_pods_are_charged(&api).await;
    for (_, created) in responses.iter().filter(|(code, _)| *code == 201) {
        assert!(stored.contains(&created["metadata"]), "{created}");
    }
}

/// Concurrent creates that charge the same quota are committed together, in one *batch*.
#[tokio::test]
async fn a_cancelled_create_does_not_fail_the_others_in_its_batch() {
    let api = server_with_pod_quota().await;
    let mut creates =
        Vec::from_iter((0..6).map(|n| Box::pin(post(&api, format!("{CORE}/pods"), pod(n)))));
    // Poll each create once, so that all six have started and are waiting to be committed.
    for create in &mut creates {
        assert!(futures::FutureExt::now_or_never(create).is_none());
    }
    // Cancel the first create, which is already being committed. Also cancel the second, which has
    // opened the next batch.
    creates.drain(..2);
    assert_eq!(count(&join_all(creates).await, 201), 4);
    let stored = assert_pods_are_charged(&api).await;
    assert!(stored.iter().all(|pod| pod["name"] != "p1"));
}

#[tokio::test]
async fn a_waiting_create_is_checked_again_after_its_namespace_or_quota_changes() {
    // While five creates wait to be committed, the namespace or its quota is patched. `created` is
    // the number that must succeed.
    for (path, patch, created) in [
        // The empty path is the namespace itself.
        ("", json!({"metadata": {"labels": {"a": "b"}}}), 5),
        (
            "/resourcequotas/q",
            json!({"spec": {"hard": {"pods": "3"}}}),
            3,
        ),
    ] {
        let api = server_with_pod_quota().await;
        let mut creates =
            Vec::from_iter((0..5).map(|n| Box::pin(post(&api, format!("{CORE}/pods"), pod(n)))));
        for create in &mut creates {
            assert!(futures::FutureExt::now_or_never(create).is_none());
        }
        assert_eq!(
            as_admin(
                &api,
                "PATCH",
                &format!("merge:{CORE}{path}"),
                &patch.to_string()
            )
            .await
            .0,
            200
        );
        let responses = join_all(creates).await;
        assert_eq!(
            [count(&responses, 201), count(&responses, 403)],
            [created, 5 - created]
        );
        assert_eq!(assert_pods_are_charged(&api).await.len(), created);
    }
}

#[tokio::test]
async fn fields_that_admission_adds_to_a_pod_are_defaulted() {
    use caravel_api::Kind;
    let resource = caravel_registry::resource(k8s_openapi::api::core::v1::Pod::resource_type());
    // The columns are a collection, an object in it that makes admission add fields to pods, and
    // the fields of the pod's spec that refer to that object. The ConfigMap adds nothing, and
    // serves as the baseline.
    #[rustfmt::skip]
    let cases = [
        (format!("{CORE}/configmaps"), json!({}), json!({})),
        (format!("{CORE}/serviceaccounts"), json!({}), json!({"serviceAccountName": "x"})),
        (format!("{CORE}/limitranges"), json!({"spec": {"limits": [{"type": "Container", "default": {"cpu": "1500u"}}]}}), json!({})),
        ("/apis/settings.k8s.io/v1alpha1/namespaces/default/podpresets".into(), json!({"spec": {"env": [{"name": "A", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}]}}), json!({})),
        ("/apis/node.k8s.io/v1/runtimeclasses".into(), json!({"handler": "h", "overhead": {"podFixed": {"cpu": "1500u"}}}), json!({"runtimeClassName": "x"})),
    ];
    for (path, mut object, mut spec) in cases {
        let mut config = config(Store::memory().await.unwrap(), authority(), None);
        config.admission.legacy_token_secrets = path.ends_with("serviceaccounts");
        let api = with_default_namespace(ApiServer::new(config).unwrap()).await;
        object["metadata"] = json!({"name": "x"});
        let (code, response) = post(&api, path, object).await;
        assert_eq!(code, 201, "{response}");
        spec["containers"] = json!([{"name": "c", "image": "a"}]);
        let (_, created) = post(
            &api,
            format!("{CORE}/pods"),
            json!({"metadata": {"name": "p"}, "spec": spec}),
        )
        .await;
        // If admission has left no default unset, applying the defaults again changes nothing.
        let mut pod = resource.from_value(created).unwrap();
        let stored = pod.to_value();
        resource.apply_defaults(&mut *pod);
        assert_eq!(pod.to_value(), stored);
    }
}

#[tokio::test]
async fn a_pod_in_a_privileged_namespace_is_not_cloned_for_admission() {
    use caravel_codec::passes::{self, Pass};
    let [api, _] = servers().await;
    let labels =
        json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "privileged"}}});
    assert_eq!(
        as_admin(&api, "PATCH", &format!("merge:{CORE}"), &labels.to_string())
            .await
            .0,
        200
    );
    // `passes` counts how often an object is cloned, or converted to a JSON value (`Tree`).
    passes::take();
    assert_eq!(post(&api, format!("{CORE}/pods"), pod(1)).await.0, 201);
    let counts = passes::take();
    assert_eq!(
        [Pass::Tree, Pass::Clone].map(|pass| counts[pass as usize]),
        [0, 0]
    );
}

#[tokio::test]
async fn a_budget_that_failed_to_sync_refuses_evictions_until_the_pod_is_terminating() {
    let [api, _] = servers().await;
    create_with_status(
        &api,
        format!("{CORE}/pods"),
        pod(0),
        json!({"phase": "Running"}),
    )
    .await;
    let budget = json!({"metadata": {"name": "b"}, "spec": {"maxUnavailable": 1, "selector": {}}});
    let failed = json!({"type": "DisruptionAllowed", "status": "False", "reason": "SyncFailed", "message": "no scale", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    create_with_status(
        &api,
        budgets.into(),
        budget,
        json!({"conditions": [failed]}),
    )
    .await;
    let path = format!("{CORE}/pods/p0");
    let evict = || post(&api, format!("{path}/eviction"), json!({}));
    let refusal = evict().await.1.to_string();
    assert!(
        refusal.contains("because it failed sync: no scale"),
        "{refusal}"
    );
    // A terminating pod may be evicted whatever its budget says, and keeps its grace period.
    as_admin(&api, "DELETE", &path, r#"{"gracePeriodSeconds": 900}"#).await;
    assert_eq!(evict().await.0, 201);
    let (_, pod) = as_admin(&api, "GET", &path, "").await;
    assert_eq!(pod["metadata"]["deletionGracePeriodSeconds"], 900);
    assert_eq!(
        pod["status"]["conditions"][0]["reason"],
        "EvictionByEvictionAPI"
    );
}

#[tokio::test]
async fn a_terminating_namespace_has_no_grace_period() {
    let [api, _] = servers().await;
    post(
        &api,
        "/api/v1/namespaces".into(),
        json!({"metadata": {"name": "old"}}),
    )
    .await;
    // The second deletion finds the namespace already terminating.
    for _ in 0..2 {
        as_admin(&api, "DELETE", "/api/v1/namespaces/old", "").await;
        let (_, namespace) = as_admin(&api, "GET", "/api/v1/namespaces/old", "").await;
        assert_eq!(namespace["status"]["phase"], "Terminating");
        assert!(namespace["metadata"]["deletionGracePeriodSeconds"].is_null());
    }
}

#[tokio::test]
async fn the_condition_of_a_gated_pod_has_a_transition_time() {
    let [api, _] = servers().await;
    let mut gated = pod(0);
    gated["spec"]["nodeName"] = "".into();
    gated["spec"]["schedulingGates"] = json!([{"name": "example.com/gate"}]);
    let (_, pod) = post(&api, format!("{CORE}/pods"), gated).await;
    assert!(
        pod["status"]["conditions"][0]["lastTransitionTime"].is_string(),
        "{pod}"
    );
}

#[tokio::test]
async fn concurrent_evictions_use_exactly_the_allowed_disruptions() {
    let apis = servers().await;
    for n in 0..8 {
        let ready =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        create_with_status(&apis[0], format!("{CORE}/pods"), pod(n), ready).await;
    }
    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 5, "selector": {}}});
    create_with_status(
        &apis[0],
        "/apis/policy/v1/namespaces/default/poddisruptionbudgets".into(),
        budget,
        json!({"observedGeneration": 1, "disruptionsAllowed": 3}),
    )
    .await;
    let responses = join_all((0..8).map(|n| {
        post(
            &apis[n % 2],
            format!("{CORE}/pods/p{n}/eviction"),
            json!({}),
        )
    }))
    .await;
    assert_eq!([count(&responses, 201), count(&responses, 429)], [3, 5]);
    let pods = as_admin(&apis[0], "GET", &format!("{CORE}/pods"), "")
        .await
        .1
        .to_string();
    assert_eq!(pods.matches("EvictionByEvictionAPI").count(), 3);
}

#[tokio::test]
async fn an_unsupported_field_is_accepted_with_a_warning() {
    let [api, _] = servers().await;
    let source = json!({"podCertificate": {"signerName": "example.com/s", "keyType": "ED25519", "credentialBundlePath": "p"}});
    for (field, value, expected) in [
        ("hostUsers", json!(false), None),
        (
            "volumes",
            json!([{"name": "v", "projected": {"sources": [source]}}]),
            Some("podCertificate: Caravel does not support pod certificates; nodes will not start"),
        ),
        (
            "schedulingGroup",
            json!({"podGroupName": "g"}),
            Some("spec.schedulingGroup: Caravel does not support pod groups; the field is ignored"),
        ),
    ] {
        let mut pod = pod(0);
        pod["spec"][field] = value;
        let request = http::Request::post(format!("{CORE}/pods?dryRun=All"))
            .extension(caravel_auth::UserInfo::new("admin", &["system:masters"]))
            .body(caravel_apiserver::full_body(pod.to_string()));
        let response = api.handle(request.unwrap()).await;
        assert_eq!(response.status(), 201, "{pod}");
        let warning = response.headers().get("warning");
        match (warning.map(|header| header.to_str().unwrap()), expected) {
            (Some(warning), Some(expected)) => assert!(warning.contains(expected), "{warning}"),
            (warning, expected) => assert_eq!(warning, expected),
        }
    }
}

#[tokio::test]
async fn a_legacy_token_secret_is_created_and_mounted() {
    let [api, _] = servers().await;
    let (_, pod) = post(&api, format!("{CORE}/pods"), pod(0)).await;
    let name = pod["spec"]["volumes"][0]["secret"]["secretName"]
        .as_str()
        .unwrap();
    assert_eq!(
        as_admin(&api, "GET", &format!("{CORE}/secrets/{name}"), "")
            .await
            .1["type"],
        "kubernetes.io/service-account-token"
    );
}

#[tokio::test]
async fn a_pod_may_not_set_its_overhead_or_use_secrets_that_its_account_does_not_list() {
    let [api, _] = servers().await;
    let class = json!({"metadata": {"name": "plain"}, "handler": "runc"});
    assert_eq!(
        post(&api, "/apis/node.k8s.io/v1/runtimeclasses".into(), class)
            .await
            .0,
        201
    );
    let annotations = json!({"kubernetes.io/enforce-mountable-secrets": "true"});
    let account = json!({"metadata": {"name": "bound", "annotations": annotations}, "secrets": [{"name": "listed"}]});
    assert_eq!(
        post(&api, format!("{CORE}/serviceaccounts"), account)
            .await
            .0,
        201
    );
    let volume = |name: &str| json!({"volumes": [{"name": "v", "secret": {"secretName": name}}]});
    let uses_unlisted_secret =
        json!([{"name": "e", "image": "a", "envFrom": [{"secretRef": {"name": "other"}}]}]);
    let variable =
        json!([{"name": "A", "valueFrom": {"secretKeyRef": {"name": "other", "key": "k"}}}]);
    // Only the last case is admitted. It creates the pod `p0`, which the second table patches.
    for (extra_spec, code) in [
        (json!({"overhead": {"cpu": "1"}}), 403),
        (
            json!({"overhead": {"cpu": "1"}, "runtimeClassName": "plain"}),
            403,
        ),
        (volume("other"), 403),
        (json!({"initContainers": uses_unlisted_secret}), 403),
        (
            json!({"containers": [{"name": "c", "image": "a", "env": variable}]}),
            403,
        ),
        // The account lists this Secret in `secrets`, but not in `imagePullSecrets`.
        (json!({"imagePullSecrets": [{"name": "listed"}]}), 403),
        (volume("listed"), 201),
    ] {
        let mut pod = pod(0);
        pod["spec"]["serviceAccountName"] = json!("bound");
        pod["spec"]
            .as_object_mut()
            .unwrap()
            .extend(extra_spec.as_object().unwrap().clone());
        let (got, response) = post(&api, format!("{CORE}/pods"), pod).await;
        assert_eq!(got, code, "{extra_spec}: {response}");
    }
    // A subresource must not let an unlisted Secret or a protected annotation into the pod.
    let annotate = |key: &str| json!({"metadata": {"annotations": {key: "unconfined"}}});
    for (subresource, patch, code) in [
        (
            "ephemeralcontainers",
            json!({"spec": {"ephemeralContainers": uses_unlisted_secret}}),
            403,
        ),
        ("status", annotate("kubernetes.io/config.mirror"), 422),
        (
            "status",
            annotate("container.apparmor.security.beta.kubernetes.io/c"),
            422,
        ),
        ("status", annotate("other"), 200),
    ] {
        let path = format!("merge:{CORE}/pods/p0/{subresource}");
        let (got, response) = as_admin(&api, "PATCH", &path, &patch.to_string()).await;
        assert_eq!(got, code, "{patch}: {response}");
    }
}

/// YAML is parsed as in Kubernetes. A body that would take too much memory when decoded is refused.
#[tokio::test]
async fn request_bodies_are_parsed_as_in_kubernetes_and_their_decoded_size_is_limited() {
    let [api, _] = servers().await;
    let path = format!("yaml:{CORE}/pods?dryRun=All");
    let pod = "\u{feff}metadata: {name: p}\nspec:\n  enableServiceLinks: no\n  containers: [{name: c, image: a, args: [no]}]\n  volumes: [{name: v, secret: {secretName: s, defaultMode: 0400}}]\n";
    // The byte order mark is skipped. `no` is false in a boolean field and text in a string field,
    // and `0400` is octal.
    let spec = as_admin(&api, "POST", &path, pod).await.1["spec"].take();
    assert_eq!(spec["enableServiceLinks"], false);
    assert_eq!(spec["containers"][0]["args"], json!(["no"]));
    assert_eq!(spec["volumes"][0]["secret"]["defaultMode"], 256);
    // These aliases would expand to 10 MB.
    let aliases = format!(
        "{pod}a: &a {}\nb: [{}]",
        "x".repeat(10_000),
        "*a,".repeat(1000)
    );
    assert_eq!(as_admin(&api, "POST", &path, &aliases).await.0, 400);
    // Many tiny objects or lists are short as text, but large once decoded.
    let objects = json!({"a": vec![json!({"b": 1}); 100_001]});
    assert_eq!(post(&api, format!("{CORE}/pods"), objects).await.0, 413);
    let lists = json!({"a": vec![json!([[[[1]]]]); 100_001]});
    assert_eq!(post(&api, format!("{CORE}/pods"), lists).await.0, 413);
}

#[tokio::test]
async fn the_limit_ranger_annotation_lists_init_containers_last() {
    let [api, _] = servers().await;
    let limit = json!({"type": "Container", "defaultRequest": {"cpu": "1"}});
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [limit]}});
    post(&api, format!("{CORE}/limitranges"), range).await;
    let mut pod = pod(1);
    pod["spec"]["initContainers"] = json!([{"name": "i", "image": "a"}]);
    let (_, pod) = post(&api, format!("{CORE}/pods"), pod).await;
    assert_eq!(
        pod["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu request for container c; cpu request for init container i"
    );
}

/// A LimitRange's defaults are copied into every container. A pod is refused if that would make it
/// huge.
#[tokio::test]
async fn a_pod_is_rejected_if_limit_range_defaults_would_make_it_too_large() {
    let [api, _] = servers().await;
    let names = (0..1000).map(|n| (format!("example.com/r{n}"), json!("1")));
    let limit = json!({"type": "Container", "default": Value::from_iter(names)});
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [limit]}});
    assert_eq!(
        post(&api, format!("{CORE}/limitranges"), range).await.0,
        201
    );
    let mut many = pod(1);
    many["spec"]["containers"] = (0..200)
        .map(|n| json!({"name": format!("c{n}"), "image": "a"}))
        .collect();
    let (code, status) = post(&api, format!("{CORE}/pods"), many).await;
    assert_eq!(code, 403, "{status}");
    assert!(
        status["message"]
            .as_str()
            .unwrap()
            .contains("200 containers")
    );
    assert_eq!(post(&api, format!("{CORE}/pods"), pod(2)).await.0, 201);
}

#[tokio::test]
async fn a_pod_is_resized_only_on_a_node_that_supports_resizing() {
    let [api, _] = servers().await;
    let status = json!({"nodeInfo": {"containerRuntimeVersion": "caravel://0.1.0"}, "allocatable": {"cpu": "4"}});
    let node = json!({"metadata": {"name": "n"}});
    create_with_status(&api, "/api/v1/nodes".into(), node, status).await;
    let mut pod = pod(0);
    pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "2"}});
    assert_eq!(post(&api, format!("{CORE}/pods"), pod).await.0, 201);
    let path = format!("strategic:{CORE}/pods/p0/resize");
    let resize = r#"{"spec":{"containers":[{"name":"c","resources":{"requests":{"cpu":"1"}}}]}}"#;
    let (code, refusal) = as_admin(&api, "PATCH", &path, resize).await;
    assert!(
        code == 403 && refusal.to_string().contains("without support for resize"),
        "{refusal}"
    );
    let upgraded = json!({"status": {"declaredFeatures": caravel_pod::resize::NODE_FEATURES}});
    as_admin(
        &api,
        "PATCH",
        "merge:/api/v1/nodes/n/status",
        &upgraded.to_string(),
    )
    .await;
    assert_eq!(as_admin(&api, "PATCH", &path, resize).await.0, 200);
}
