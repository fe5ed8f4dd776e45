//! Tests of mutating and validating webhooks. The path of a webhook's URL, such as `allow` or
//! `deny`, selects how the test's webhook server responds.

use super::webhook_server::WebhookServer;
use super::*;
use caravel_api::Kind;
use caravel_schema::patch::merge;
use k8s_openapi::api::core::v1::ConfigMap;
use std::sync::atomic::Ordering;

/// Replaces the webhook configuration of `phase`, which is `mutating` or `validating`. Each of
/// `hooks` is a pair: a path on the webhook server, and the fields that override the defaults
/// below.
pub async fn configure(
    api: &Arc<ApiServer>,
    server: &WebhookServer,
    phase: &str,
    hooks: &[(&str, Value)],
) {
    let hooks = hooks.iter().map(|(path, fields)| {
        let hook = json!({"name": format!("{path}.example.com"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "timeoutSeconds": 30, "rules": rules(&["*/*"]), "clientConfig": server.client_config(path)});
        merge::apply(&hook, fields)
    });
    let path = format!("{ADMISSION_API}/{phase}webhookconfigurations");
    let (code, _) = as_admin(api, "DELETE", &format!("{path}/a"), "").await;
    assert!(matches!(code, 200 | 404));
    create(
        api,
        &path,
        json!({"metadata": {"name": "a"}, "webhooks": hooks.collect::<Vec<_>>()}),
    )
    .await;
}

/// The webhook `count` sets `data.count` to the number of keys, and `add` sets `data.added`.
/// `count` runs again after `add`, and then finds three keys: `a`, `added` and `count`.
#[tokio::test]
async fn mutating_webhooks_are_reinvoked_before_validation_and_add_no_managed_fields() {
    let (api, server) = (api().await, WebhookServer::start().await);
    configure(
        &api,
        &server,
        "mutating",
        &[
            ("count", json!({"reinvocationPolicy": "IfNeeded"})),
            ("add", json!({})),
        ],
    )
    .await;
    configure(&api, &server, "validating", &[("allow", json!({}))]).await;
    let created = create(
        &api,
        CONFIG_MAPS,
        json!({"metadata": {"generateName": "a-"}, "data": {"a": "1"}}),
    )
    .await;
    assert_eq!(
        created["data"],
        json!({"a": "1", "added": "yes", "count": "3"})
    );
    assert!(
        !created["metadata"]["managedFields"]
            .to_string()
            .contains("added")
    );
    let requests = server.take_requests();
    // The three mutating calls (`count`, `add` and `count` again) come before the name is
    // generated. The validating call comes after.
    let names: Vec<_> = requests
        .iter()
        .map(|request| request["name"].clone())
        .collect();
    assert_eq!(
        json!(names),
        json!([null, null, null, created["metadata"]["name"]])
    );
    let validating_request = &requests[3];
    assert_eq!(validating_request["object"]["data"], created["data"]);
    assert_eq!(validating_request["userInfo"]["username"], "admin");
    for name in 0..20 {
        create(&api, CONFIG_MAPS, config_map(&format!("m{name}"))).await;
    }
    assert!(
        server.connections.load(Ordering::SeqCst) < 10,
        "connections are reused"
    );
}

/// The webhook `sidecar` adds a container, which must still get its defaults and the service
/// account's volume mount. The webhook `status` sets the phase to Running, which must be reset.
#[tokio::test]
async fn built_in_plugins_and_strategies_run_after_a_mutation() {
    let (api, server) = (api().await, WebhookServer::start().await);
    configure(
        &api,
        &server,
        "mutating",
        &[("sidecar", json!({})), ("status", json!({}))],
    )
    .await;
    let pod =
        json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "a"}]}});
    let created = create(&api, "/api/v1/namespaces/default/pods", pod).await;
    let sidecar = &created["spec"]["containers"][1];
    assert_eq!(sidecar["terminationMessagePolicy"], "File");
    assert_eq!(
        sidecar["volumeMounts"],
        created["spec"]["containers"][0]["volumeMounts"]
    );
    assert_eq!(created["spec"]["volumes"].as_array().unwrap().len(), 1);
    assert_eq!(created["status"]["phase"], "Pending");
}

/// A webhook that makes a request fail.
struct BadWebhook {
    path: &'static str,
    /// The fields that override the defaults of [`configure`].
    fields: Value,
    /// The status code that the client gets.
    code: u16,
    /// A part of the error message.
    message: &'static str,
    /// Whether `failurePolicy: Ignore` lets the request pass.
    is_ignorable: bool,
}

#[tokio::test]
async fn a_bad_webhook_gives_a_precise_error_and_is_ignored_only_if_the_call_failed() {
    let (api, server, other) = (
        api().await,
        WebhookServer::start().await,
        WebhookServer::start().await,
    );
    let wrong_ca = json!({"clientConfig": {"caBundle": other.client_config("")["caBundle"]}});
    let missing_service =
        json!({"clientConfig": {"url": null, "service": {"namespace": "a", "name": "b"}}});
    let failing_condition =
        json!({"matchConditions": [{"name": "a", "expression": "object.nothing == 1"}]});
    #[rustfmt::skip] // a table
    let cases = [
        // The call fails, or is never made.
        BadWebhook { path: "hang", fields: json!({"timeoutSeconds": 1}), code: 500, message: "/hang?timeout=1s\": context deadline exceeded", is_ignorable: true },
        BadWebhook { path: "garbage", fields: json!({}), code: 500, message: "not an AdmissionReview", is_ignorable: true },
        BadWebhook { path: "huge", fields: json!({}), code: 500, message: "larger than 4194304 bytes", is_ignorable: true },
        BadWebhook { path: "wrong-uid", fields: json!({}), code: 500, message: "expected response.uid=", is_ignorable: true },
        BadWebhook { path: "not-a-patch", fields: json!({}), code: 500, message: "undecodable patch", is_ignorable: true },
        BadWebhook { path: "allow", fields: wrong_ca, code: 500, message: "tls: invalid peer certificate", is_ignorable: true },
        BadWebhook { path: "allow", fields: missing_service, code: 500, message: "service/b in \"a\" is not present", is_ignorable: true },
        BadWebhook { path: "allow", fields: failing_condition, code: 403, message: "no such key: nothing", is_ignorable: true },
        // The call succeeds, but its patch is unusable, or it denies the request.
        BadWebhook { path: "missing-path", fields: json!({}), code: 500, message: "patch that cannot be applied", is_ignorable: false },
        BadWebhook { path: "wrong-type", fields: json!({}), code: 500, message: "patch that cannot be applied", is_ignorable: false },
        BadWebhook { path: "move", fields: json!({}), code: 400, message: "does not match the namespace", is_ignorable: false },
        BadWebhook { path: "deny", fields: json!({}), code: 403, message: "admission webhook \"deny.example.com\" denied the request: no", is_ignorable: false },
    ];
    let dry_run = format!("{CONFIG_MAPS}?dryRun=All");
    for mut case in cases {
        let path = case.path;
        configure(&api, &server, "mutating", &[(path, case.fields.clone())]).await;
        let response = post(&api, &dry_run, config_map("a")).await;
        assert_response(&response, case.code, case.message);
        let has_call_failed = case.is_ignorable && case.code == 500;
        if has_call_failed {
            let (_, report) = as_admin(&api, "GET", "/debug/webhooks", "").await;
            assert!(report["items"][0]["error"].is_string(), "{path}: {report}");
        }
        case.fields["failurePolicy"] = "Ignore".into();
        configure(&api, &server, "mutating", &[(path, case.fields)]).await;
        let (code, _) = post(&api, &dry_run, config_map("a")).await;
        let expected = if case.is_ignorable { 201 } else { case.code };
        assert_eq!(code, expected, "{path}");
    }
}

#[tokio::test]
async fn node_leases_and_the_servers_own_writes_bypass_webhooks() {
    let (api, server) = (api().await, WebhookServer::start().await);
    create(
        &api,
        "/api/v1/namespaces",
        json!({"metadata": {"name": "kube-node-lease"}}),
    )
    .await;
    configure(&api, &server, "validating", &[("deny", json!({}))]).await;
    // `post_as` returns the status code and the `Warning` header, which the webhook sets.
    assert_eq!(
        post_as(&api, admin(), CONFIG_MAPS, config_map("a")).await,
        (403, "299 - \"careful\"".to_owned())
    );
    assert_eq!(server.take_requests().len(), 1);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let lease = json!({"metadata": {"name": "n"}});
    let (admin_code, _) = post_as(&api, admin(), leases, lease.clone()).await;
    assert_eq!(admin_code, 403);
    let (node_code, _) = post_as(&api, UserInfo::node("n"), leases, lease).await;
    assert_eq!(node_code, 201);
    // `internal` writes from within the server's process.
    for (user, admitted) in [
        (UserInfo::controller("job-controller"), false),
        (UserInfo::apiserver(), true),
    ] {
        let written = api
            .internal(user, None)
            .create(ConfigMap::resource_type(), "default", config_map("a"))
            .await;
        assert_eq!(written.is_ok(), admitted, "{written:?}");
    }
    let (code, _) = post_as(&api, UserInfo::apiserver(), CONFIG_MAPS, config_map("b")).await;
    assert_eq!(
        code, 403,
        "the server's user bypasses webhooks only for writes from within the process"
    );
}

#[tokio::test]
async fn selectors_and_conditions_skip_a_webhook() {
    let (api, server) = (api().await, WebhookServer::start().await);
    let selector = |key: &str, value: &str| json!({"matchLabels": {key: value}});
    let condition =
        |source: &str| json!({"matchConditions": [{"name": "a", "expression": source}]});
    // The webhook denies every request, so the status code shows whether it was called.
    const CALLED: u16 = 403;
    const SKIPPED: u16 = 201;
    for (fields, expected_code) in [
        (
            json!({"namespaceSelector": selector("kubernetes.io/metadata.name", "default")}),
            CALLED,
        ),
        (json!({"namespaceSelector": selector("a", "b")}), SKIPPED),
        (json!({"objectSelector": selector("a", "b")}), CALLED),
        (json!({"objectSelector": selector("a", "c")}), SKIPPED),
        (json!({"rules": null}), SKIPPED),
        (
            condition("request.dryRun && oldObject == null && request.namespace == 'default'"),
            CALLED,
        ),
        (
            condition("!authorizer.requestResource.check('create').allowed()"),
            SKIPPED,
        ),
        (
            condition(
                "!authorizer.serviceAccount('a', 'b').group('').resource('pods').check('get').allowed()",
            ),
            CALLED,
        ),
    ] {
        configure(&api, &server, "validating", &[("deny", fields.clone())]).await;
        let object = json!({"metadata": {"name": "a", "labels": {"a": "b"}}});
        let (code, body) = post(&api, &format!("{CONFIG_MAPS}?dryRun=All"), object).await;
        assert_eq!(code, expected_code, "{fields}: {body}");
        let calls = server.take_requests().len();
        match expected_code {
            CALLED => assert_eq!(calls, 1, "{fields}"),
            _ => assert_eq!(calls, 0, "{fields}"),
        }
    }
}

/// A request for a subresource, and the AdmissionRequest that a webhook must receive for it.
struct SubresourceCase {
    method: &'static str,
    path: &'static str,
    body: &'static str,
    operation: &'static str,
    kind: &'static str,
    /// A JSON pointer into the AdmissionRequest, and the value there.
    field: (&'static str, Value),
}

#[tokio::test]
async fn subresources_are_reviewed_with_their_own_kind() {
    let (api, server) = (api().await, WebhookServer::start().await);
    let core = "/api/v1/namespaces/default";
    let spec = json!({"containers": [{"name": "c", "image": "a"}]});
    create(
        &api,
        &format!("{core}/pods"),
        json!({"metadata": {"name": "a"}, "spec": spec}),
    )
    .await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": spec});
    create(
        &api,
        &format!("{core}/replicationcontrollers"),
        json!({"metadata": {"name": "a"}, "spec": {"template": template}}),
    )
    .await;
    configure(&api, &server, "validating", &[("deny", json!({}))]).await;
    let scale = r#"{"spec":{"replicas":2}}"#;
    let binding = r#"{"metadata":{"name":"a"},"target":{"name":"n"}}"#;
    #[rustfmt::skip] // a table
    let cases = [
        SubresourceCase { method: "PUT", path: "replicationcontrollers/a/scale", body: scale, operation: "UPDATE", kind: "Scale", field: ("/oldObject/spec/replicas", json!(1)) },
        SubresourceCase { method: "POST", path: "pods/a/binding", body: binding, operation: "CREATE", kind: "Binding", field: ("/object/target/name", json!("n")) },
        SubresourceCase { method: "POST", path: "bindings", body: binding, operation: "CREATE", kind: "Binding", field: ("/resource/resource", json!("bindings")) },
        SubresourceCase { method: "POST", path: "pods/a/eviction", body: "{}", operation: "CREATE", kind: "Eviction", field: ("/name", json!("a")) },
        SubresourceCase { method: "POST", path: "serviceaccounts/default/token", body: "{}", operation: "CREATE", kind: "TokenRequest", field: ("/subResource", json!("token")) },
        SubresourceCase { method: "POST", path: "pods/a/exec?command=ls&stdout=1", body: "", operation: "CONNECT", kind: "PodExecOptions", field: ("/object/command", json!(["ls"])) },
        SubresourceCase { method: "GET", path: "pods/a:80/proxy/x/y", body: "", operation: "CONNECT", kind: "PodProxyOptions", field: ("/object/path", json!("/x/y")) },
        SubresourceCase { method: "DELETE", path: "pods/a?gracePeriodSeconds=3", body: "", operation: "DELETE", kind: "Pod", field: ("/options/gracePeriodSeconds", json!(3)) },
    ];
    for case in cases {
        let path = format!("{core}/{}", case.path);
        let response = as_admin(&api, case.method, &path, case.body).await;
        assert_response(&response, 403, "denied the request");
        let request = server.take_requests().remove(0);
        assert_eq!(request["operation"], case.operation, "{path}");
        assert_eq!(request["kind"]["kind"], case.kind, "{path}");
        let (pointer, expected) = case.field;
        assert_eq!(request.pointer(pointer), Some(&expected), "{path}");
    }
    configure(&api, &server, "validating", &[]).await;
    // The webhook `replicas` sets `spec.replicas` to 7.
    configure(&api, &server, "mutating", &[("replicas", json!({}))]).await;
    let scale_path = format!("{core}/replicationcontrollers/a/scale");
    let (_, scaled) = as_admin(&api, "PUT", &scale_path, scale).await;
    assert_eq!(scaled["spec"]["replicas"], 7, "{scaled}");
}

#[tokio::test]
async fn calls_show_in_the_audit_log_and_the_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let log = caravel_apiserver::AuditLog {
        path: dir.path().join("audit.log"),
        max_bytes: 1 << 20,
        backups: 1,
        policy: None,
    };
    let api = with_default_namespace(server(authority(), Some(log)).await).await;
    let hooks = [
        ("annotate", json!({})),
        ("garbage", json!({"failurePolicy": "Ignore"})),
    ];
    configure(&api, &*WebhookServer::start().await, "mutating", &hooks).await;
    create(&api, CONFIG_MAPS, config_map("a")).await;
    let (_, metrics) = as_admin(&api, "GET", "/metrics", "").await;
    let series = "apiserver_admission_webhook_fail_open_total{name=\"garbage.example.com\",type=\"admit\"} 1";
    assert!(metrics.as_str().unwrap().contains(series), "{metrics}");
    let expected = [
        r#""annotate.example.com/seen":"yes""#,
        r#""failed-open.mutation.webhook.admission.k8s.io/round_0_index_1":"garbage.example.com""#,
    ];
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(30);
    loop {
        let text = std::fs::read_to_string(dir.path().join("audit.log")).unwrap();
        if expected.iter().all(|annotation| text.contains(annotation)) {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "{text}");
        tokio::task::yield_now().await;
    }
}

/// Defaulting sets a Namespace's name label, even if the client omits it or sends a false value.
#[tokio::test]
async fn selectors_see_the_defaults_of_a_new_object() {
    let (api, server) = (api().await, WebhookServer::start().await);
    let name = |name: &str| json!({"kubernetes.io/metadata.name": name});
    let hook = json!({"namespaceSelector": {"matchLabels": name("a")}});
    configure(&api, &server, "mutating", &[("deny", hook)]).await;
    for labels in [json!({}), name("kube-system")] {
        let namespace = json!({"metadata": {"name": "a", "labels": labels}});
        assert_response(
            &post(&api, "/api/v1/namespaces", namespace).await,
            403,
            "denied the request",
        );
    }
}
