//! Tests of ValidatingAdmissionPolicy and MutatingAdmissionPolicy.
//!
//! The path prefix `merge:` makes a request a merge patch. `config_map(NAME)` has the data `a:
//! "1"`.

use super::*;
use caravel_schema::patch::merge;

/// Replaces the policy and the binding of `phase`, which is `mutating` or `validating`. The policy
/// matches ConfigMaps and pods.
async fn configure(api: &Arc<ApiServer>, phase: &str, policy: &Value, binding: &Value) {
    let (policy_defaults, binding_defaults) = match phase {
        "mutating" => (json!({"reinvocationPolicy": "Never"}), json!({})),
        _ => (json!({}), json!({"validationActions": ["Deny"]})),
    };
    let (mut policy, mut binding) = (
        merge::apply(&policy_defaults, policy),
        merge::apply(&binding_defaults, binding),
    );
    policy["matchConstraints"] = json!({"resourceRules": rules(&["configmaps", "pods"])});
    binding["policyName"] = "p".into();
    for (plural, name, spec) in [("policies", "p", policy), ("policybindings", "b", binding)] {
        let path = format!("{ADMISSION_API}/{phase}admission{plural}");
        as_admin(api, "DELETE", &format!("{path}/{name}"), "").await;
        create(
            api,
            &path,
            json!({"metadata": {"name": name}, "spec": spec}),
        )
        .await;
    }
}

fn validation(source: &str) -> Value {
    json!({"validations": [{"expression": source}]})
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn validations() {
    let api = api().await;
    create(
        &api,
        CONFIG_MAPS,
        json!({"metadata": {"name": "limit", "labels": {"a": "b"}}, "data": {"a": "2"}}),
    )
    .await;
    let mut with_params = validation("object.data.a == params.data.a");
    with_params["paramKind"] = json!({"apiVersion": "v1", "kind": "ConfigMap"});
    let param = |name: &str, action: &str| json!({"paramRef": {"name": name, "parameterNotFoundAction": action}});
    let variables = json!({"variables": [
        {"name": "broken", "expression": "object.nothing"}, {"name": "a", "expression": "int(object.data.a)"},
        {"name": "twice", "expression": "variables.a * 2"}],
        "validations": [{"expression": "variables.twice > 2", "messageExpression": "'got ' + string(variables.twice)", "reason": "Forbidden"}]});
    let costly = validation("lists.range(2000).all(a, lists.range(2000).all(b, a + b >= 0))");
    // A policy that defines the variable `a` twice. `last` is the second definition.
    let repeated = |last: &str| {
        json!({"variables": [{"name": "a", "expression": "false"}, {"name": "a", "expression": last}],
        "validations": [{"expression": "variables.a"}]})
    };
    let plain_binding = || json!({});
    // `code` and `text` are the expected status and a part of the expected message.
    for (policy, binding, code, text) in [
        (
            validation("namespaceObject.metadata.name == 'default'"),
            plain_binding(),
            201,
            "",
        ),
        (
            validation("false"),
            plain_binding(),
            422,
            "configmaps \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: failed expression: false",
        ),
        (
            validation("false"),
            json!({"matchResources": {"excludeResourceRules": rules(&["configmaps"])}}),
            201,
            "",
        ),
        (
            validation("object.nothing"),
            plain_binding(),
            422,
            "resulted in error: no such key: nothing",
        ),
        (
            validation("object.data"),
            plain_binding(),
            422,
            "must evaluate to bool but got map",
        ),
        (
            merge::apply(
                &validation("object.nothing"),
                &json!({"failurePolicy": "Ignore"}),
            ),
            plain_binding(),
            201,
            "",
        ),
        (
            merge::apply(
                &validation("false"),
                &json!({"matchConditions": [{"name": "a", "expression": "false"}]}),
            ),
            plain_binding(),
            201,
            "",
        ),
        (variables, plain_binding(), 403, "denied request: got 2"),
        (repeated("true"), plain_binding(), 201, ""),
        (
            repeated("!variables.a"),
            plain_binding(),
            422,
            "refers to itself",
        ),
        (costly, plain_binding(), 422, "cost limit exceeded"),
        (
            with_params.clone(),
            param("limit", "Deny"),
            422,
            "failed expression",
        ),
        (
            with_params.clone(),
            param("absent", "Deny"),
            422,
            "no params found",
        ),
        (with_params.clone(), param("absent", "Allow"), 201, ""),
        (
            with_params,
            json!({"paramRef": {"selector": {"matchLabels": {"a": "b"}}, "parameterNotFoundAction": "Allow"}}),
            422,
            "failed expression",
        ),
    ] {
        configure(&api, "validating", &policy, &binding).await;
        assert_response(
            &post(&api, &format!("{CONFIG_MAPS}?dryRun=All"), config_map("a")).await,
            code,
            text,
        );
    }
    // A create with a resourceVersion is an error, but a denial by the policy takes precedence.
    let versioned = json!({"metadata": {"name": "a", "resourceVersion": "1"}});
    for (source, code, text) in [
        ("false", 422, "denied request"),
        ("true", 500, "resourceVersion should not be set"),
    ] {
        configure(&api, "validating", &validation(source), &plain_binding()).await;
        assert_response(
            &post(&api, CONFIG_MAPS, versioned.clone()).await,
            code,
            text,
        );
    }
    configure(
        &api,
        "validating",
        &validation("false"),
        &json!({"validationActions": ["Warn", "Audit"]}),
    )
    .await;
    let (code, warnings) = post_as(&api, admin(), CONFIG_MAPS, config_map("a")).await;
    assert!(
        code == 201 && warnings.contains("Validation failed for ValidatingAdmissionPolicy 'p'"),
        "{code} {warnings}"
    );
}

#[tokio::test]
async fn mutations() {
    let api = api().await;
    let apply = |source: &str| json!({"mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": source}}]});
    let patch = |source: &str| json!({"mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": source}}]});
    let containers = |fields: &str| {
        apply(&format!(
            "Object{{spec: Object.spec{{containers: [Object.spec.containers{{{fields}}}]}}}}"
        ))
    };
    // `expected` is either a JSON pointer into the admitted pod and the value there, or a part of
    // the error message.
    for (policy, expected) in [
        (
            containers("name: 'c', workingDir: '/a'"),
            Ok(("/spec/containers/0/workingDir", json!("/a"))),
        ),
        (
            containers("name: 'c', workingDir: '/a'"),
            Ok(("/spec/containers/0/image", json!("a"))),
        ),
        (
            containers("name: 'c', args: ['a']"),
            Err("may not mutate atomic arrays, maps or structs: .spec.containers[0].args"),
        ),
        (
            containers("name: 'c', colour: 1"),
            Err("colour: field not declared in schema"),
        ),
        (
            patch(
                "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.b/c'), value: object.metadata.name}]",
            ),
            Ok(("/metadata/labels/a.b~1c", json!("a"))),
        ),
        (
            // A failed `test` operation skips the whole patch, so the label stays.
            patch(
                "[JSONPatch{op: 'test', path: '/metadata/name', value: 'b'}, JSONPatch{op: 'remove', path: '/metadata/labels'}]",
            ),
            Ok(("/metadata/labels/a", json!("b"))),
        ),
        (
            patch("[JSONPatch{op: 'remove', path: '/nothing'}]"),
            Err("policy 'p' with binding 'b' denied request: JSON Patch"),
        ),
    ] {
        configure(&api, "mutating", &policy, &json!({})).await;
        let pod = json!({"metadata": {"name": "a", "labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "a"}]}});
        let response = post(&api, "/api/v1/namespaces/default/pods?dryRun=All", pod).await;
        match expected {
            Ok((pointer, value)) => assert_eq!(
                response.1.pointer(pointer),
                Some(&value),
                "{policy}: {response:?}"
            ),
            Err(text) => assert_response(&response, 403, text),
        }
    }
}

#[tokio::test]
async fn the_author_of_a_policy_must_be_allowed_to_read_its_parameters() {
    let (api, rbac) = (api().await, "/apis/rbac.authorization.k8s.io/v1");
    let rules = json!([{"verbs": ["create"], "apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"]},
        {"verbs": ["get"], "apiGroups": [""], "resources": ["configmaps"]}]);
    create(
        &api,
        &format!("{rbac}/clusterroles"),
        json!({"metadata": {"name": "a"}, "rules": rules}),
    )
    .await;
    let binding = json!({"metadata": {"name": "a"}, "roleRef": {"kind": "ClusterRole", "name": "a"}, "subjects": [{"kind": "User", "name": "u"}]});
    create(&api, &format!("{rbac}/clusterrolebindings"), binding).await;
    for (kind, code) in [("Secret", 422), ("ConfigMap", 201)] {
        let mut spec = validation("true");
        spec["matchConstraints"] = json!({"resourceRules": super::rules(&["pods"])});
        spec["paramKind"] = json!({"apiVersion": "v1", "kind": kind});
        let (path, policy) = (
            format!("{ADMISSION_API}/validatingadmissionpolicies"),
            json!({"metadata": {"name": "p"}, "spec": spec}),
        );
        assert_eq!(
            post_as(&api, UserInfo::new("u", &[]), &path, policy)
                .await
                .0,
            code,
            "{kind}"
        );
    }
}

#[tokio::test]
async fn subresources_are_matched_and_defaulted_before_a_policy_sees_them() {
    let api = api().await;
    let namespace = "/api/v1/namespaces/default";
    let label = |value: Value| json!({"metadata": {"labels": {"protected": value}}}).to_string();
    as_admin(
        &api,
        "PATCH",
        &format!("merge:{namespace}"),
        &label(json!("yes")),
    )
    .await;
    let rules = rules(&[
        "namespaces/status",
        "serviceaccounts/token",
        "pods/eviction",
    ]);
    let mut policy =
        validation("request.subResource == 'token' && object.spec.expirationSeconds == 3600");
    policy["matchConstraints"] =
        json!({"resourceRules": rules, "namespaceSelector": {"matchLabels": {"protected": "yes"}}});
    let binding = json!({"policyName": "p", "validationActions": ["Deny"]});
    for (plural, spec) in [("policies", policy), ("policybindings", binding)] {
        let path = format!("{ADMISSION_API}/validatingadmission{plural}");
        create(
            &api,
            &path,
            json!({"metadata": {"name": "p"}, "spec": spec}),
        )
        .await;
    }
    // The policy allows only a token request with the default expiration. The malformed eviction is
    // rejected before the policy is evaluated.
    for (method, path, body, code) in [
        (
            "PATCH",
            format!("merge:{namespace}/status"),
            label(Value::Null),
            422,
        ),
        (
            "POST",
            format!("{namespace}/serviceaccounts/default/token"),
            "{}".into(),
            201,
        ),
        (
            "POST",
            format!("{namespace}/pods/p/eviction"),
            "[]".into(),
            400,
        ),
    ] {
        let (status, response) = as_admin(&api, method, &path, &body).await;
        assert_eq!(status, code, "{path}: {response}");
    }
}

#[tokio::test]
async fn a_policy_applies_to_webhook_configurations_but_not_to_itself() {
    let api = api().await;
    configure(&api, "validating", &validation("false"), &json!({})).await;
    let policy = format!("{ADMISSION_API}/validatingadmissionpolicies/p");
    let everything = json!({"spec": {"matchConstraints": {"resourceRules": rules(&["*"])}}});
    assert_eq!(
        as_admin(
            &api,
            "PATCH",
            &format!("merge:{policy}"),
            &everything.to_string()
        )
        .await
        .0,
        200
    );
    let hooks = format!("{ADMISSION_API}/validatingwebhookconfigurations");
    assert_response(
        &post(&api, &hooks, json!({"metadata": {"name": "a"}})).await,
        422,
        "denied request",
    );
    assert_eq!(as_admin(&api, "DELETE", &policy, "").await.0, 200);
}

#[tokio::test]
async fn a_computed_regex_counts_against_the_cost_limit_only_once() {
    let api = api().await;
    let many = "lists.range(2000).all(n, object.metadata.name.matches('^[a-z]{1,20}$|^registry/team/' + object.data.a))";
    configure(&api, "validating", &validation(many), &json!({})).await;
    // `create` fails the test if the policy denies the request.
    create(&api, CONFIG_MAPS, config_map("a")).await;
}
