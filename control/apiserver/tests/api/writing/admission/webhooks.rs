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
    assert!(matches!(
        as_admin(api, "DELETE", &format!("{path}/a"), "").await.0,
        200 | 404
    ));
    create(
        api,
        &path,
        json!({"metadata": {"name": "a"}, "webhooks": hooks.collect::<Vec<_>>()}),
    )
    .await;
}

/// The webhook `count` sets `data.count` to the number of keys, and `add` sets `data.added`.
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
    assert_eq!(requests[3]["object"]["data"], created["data"]);
    assert_eq!(requests[3]["userInfo"]["username"], "admin");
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

#[tokio::test]
async fn a_bad_webhook_gives_a_precise_error_and_is_ignored_only_if_the_call_failed() {
    let (api, server, other) = (
        api().await,
        WebhookServer::start().await,
        WebhookServer::start().await,
    );
    let wrong_ca = json!({"clientConfig": {"caBundle": other.client_config("")["caBundle"]}});
    // The columns are the webhook's path and fields, the expected status and message, and whether
    // `failurePolicy: Ignore` lets the request pass.
    for (path, mut fields, code, text, ignorable) in [
        (
            "hang",
            json!({"timeoutSeconds": 1}),
            500,
            "/hang?timeout=1s\": context deadline exceeded",
            true,
        ),
        ("garbage", json!({}), 500, "not an AdmissionReview", true),
        ("huge", json!({}), 500, "larger than 4194304 bytes", true),
        ("wrong-uid", json!({}), 500, "expected response.uid=", true),
        ("not-a-patch", json!({}), 500, "undecodable patch", true),
        (
            "allow",
            wrong_ca,
            500,
            "tls: invalid peer certificate",
            true,
        ),
        (
            "allow",
            json!({"clientConfig": {"url": null, "service": {"namespace": "a", "name": "b"}}}),
            500,
            "service/b in \"a\" is not present",
            true,
        ),
        (
            "allow",
            json!({"matchConditions": [{"name": "a", "expression": "object.nothing == 1"}]}),
            403,
            "no such key: nothing",
            true,
        ),
        (
            "missing-path",
            json!({}),
            500,
            "patch that cannot be applied",
            false,
        ),
        (
            "wrong-type",
            json!({}),
            500,
            "patch that cannot be applied",
            false,
        ),
        (
            "move",
            json!({}),
            400,
            "does not match the namespace",
            false,
        ),
        (
            "deny",
            json!({}),
            403,
            "admission webhook \"deny.example.com\" denied the request: no",
            false,
        ),
    ] {
        let dry = format!("{CONFIG_MAPS}?dryRun=All");
        configure(&api, &server, "mutating", &[(path, fields.clone())]).await;
        assert_response(&post(&api, &dry, config_map("a")).await, code, text);
        if ignorable && code == 500 {
            let report = as_admin(&api, "GET", "/debug/webhooks", "").await.1;
            assert!(report["items"][0]["error"].is_string(), "{path}: {report}");
        }
        fields["failurePolicy"] = "Ignore".into();
        configure(&api, &server, "mutating", &[(path, fields)]).await;
        assert_eq!(
            post(&api, &dry, config_map("a")).await.0,
            if ignorable { 201 } else { code },
            "{path}"
        );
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
    let (leases, lease) = (
        "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
        json!({"metadata": {"name": "n"}}),
    );
    assert_eq!(post_as(&api, admin(), leases, lease.clone()).await.0, 403);
    assert_eq!(
        post_as(&api, UserInfo::node("n"), leases, lease).await.0,
        201
    );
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
    assert_eq!(
        post_as(&api, UserInfo::apiserver(), CONFIG_MAPS, config_map("b"))
            .await
            .0,
        403,
        "the server's user bypasses webhooks only for writes from within the process"
    );
}

#[tokio::test]
async fn selectors_and_conditions_skip_a_webhook() {
    let (api, server) = (api().await, WebhookServer::start().await);
    let selector = |key: &str, value: &str| json!({"matchLabels": {key: value}});
    let condition =
        |source: &str| json!({"matchConditions": [{"name": "a", "expression": source}]});
    // The webhook denies every request, so 403 means that it was called, and 201 that it was
    // skipped.
    for (fields, code) in [
        (
            json!({"namespaceSelector": selector("kubernetes.io/metadata.name", "default")}),
            403,
        ),
        (json!({"namespaceSelector": selector("a", "b")}), 201),
        (json!({"objectSelector": selector("a", "b")}), 403),
        (json!({"objectSelector": selector("a", "c")}), 201),
        (json!({"rules": null}), 201),
        (
            condition("request.dryRun && oldObject == null && request.namespace == 'default'"),
            403,
        ),
        (
            condition("!authorizer.requestResource.check('create').allowed()"),
            201,
        ),
        (
            condition(
                "!authorizer.serviceAccount('a', 'b').group('').resource('pods').check('get').allowed()",
            ),
            403,
        ),
    ] {
        configure(&api, &server, "validating", &[("deny", fields.clone())]).await;
        let object = json!({"metadata": {"name": "a", "labels": {"a": "b"}}});
        let (got, body) = post(&api, &format!("{CONFIG_MAPS}?dryRun=All"), object).await;
        assert_eq!(
            (got, server.take_requests().len()),
            (code, usize::from(code == 403)),
            "{fields}: {body}"
        );
    }
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn subresources_are_reviewed_with_their_own_kind() {
    let (api, server) = (api().await, WebhookServer::start().await);
    let (core, spec) = (
        "/api/v1/namespaces/default",
        json!({"containers": [{"name": "c", "image": "a"}]}),
    );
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
    let (scale, binding) = (
        r#"{"spec":{"replicas":2}}"#,
        r#"{"metadata":{"name":"a"},"target":{"name":"n"}}"#,
    );
    // Each row has a request's method, path and body. The other columns are what the webhook must
    // receive: the operation, the kind, a JSON pointer into the AdmissionRequest, and its value.
    for (method, path, body, operation, kind, pointer, expected) in [
        (
            "PUT",
            "replicationcontrollers/a/scale",
            scale,
            "UPDATE",
            "Scale",
            "/oldObject/spec/replicas",
            json!(1),
        ),
        (
            "POST",
            "pods/a/binding",
            binding,
            "CREATE",
            "Binding",
            "/object/target/name",
            json!("n"),
        ),
        (
            "POST",
            "bindings",
            binding,
            "CREATE",
            "Binding",
            "/resource/resource",
            json!("bindings"),
        ),
        (
            "POST",
            "pods/a/eviction",
            "{}",
            "CREATE",
            "Eviction",
            "/name",
            json!("a"),
        ),
        (
            "POST",
            "serviceaccounts/default/token",
            "{}",
            "CREATE",
            "TokenRequest",
            "/subResource",
            json!("token"),
        ),
        (
            "POST",
            "pods/a/exec?command=ls&stdout=1",
            "",
            "CONNECT",
            "PodExecOptions",
            "/object/command",
            json!(["ls"]),
        ),
        (
            "GET",
            "pods/a:80/proxy/x/y",
            "",
            "CONNECT",
            "PodProxyOptions",
            "/object/path",
            json!("/x/y"),
        ),
        (
            "DELETE",
            "pods/a?gracePeriodSeconds=3",
            "",
            "DELETE",
            "Pod",
            "/options/gracePeriodSeconds",
            json!(3),
        ),
    ] {
        assert_response(
            &as_admin(&api, method, &format!("{core}/{path}"), body).await,
            403,
            "denied the request",
        );
        let request = server.take_requests().remove(0);
        let seen = json!([
            request["operation"],
            request["kind"]["kind"],
            request.pointer(pointer)
        ]);
        assert_eq!(seen, json!([operation, kind, expected]), "{path}");
    }
    configure(&api, &server, "validating", &[]).await;
    // The webhook `replicas` sets `spec.replicas` to 7.
    configure(&api, &server, "mutating", &[("replicas", json!({}))]).await;
    let scaled = as_admin(
        &api,
        "PUT",
        &format!("{core}/replicationcontrollers/a/scale"),
        scale,
    )
    .await
    .1;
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
    let metrics = as_admin(&api, "GET", "/metrics", "").await.1;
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
