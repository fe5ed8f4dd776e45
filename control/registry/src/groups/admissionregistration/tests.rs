//! Tests of the defaults, validation and type checking of webhook configurations, admission
//! policies and their bindings.

use caravel_api::catalog::Catalog;
use caravel_api::kinds::by_kind;
use caravel_schema::patch::merge;
use serde_json::{Value, json};

fn rules() -> Value {
    json!([{"operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}])
}

/// Applies the defaults to a new object and validates it. Returns the defaulted object and the
/// error message, which is empty if the object is valid.
fn created(kind: &str, mut object: Value) -> (Value, String) {
    object["metadata"] = json!({"name": "a"});
    let resource = crate::resource(by_kind("admissionregistration.k8s.io", "v1", kind).unwrap());
    let mut object = resource.from_value(object).unwrap();
    resource.apply_defaults(&mut *object);
    let errors = resource.validate(&*object);
    (
        object.to_value(),
        if errors.is_empty() {
            String::new()
        } else {
            errors.message()
        },
    )
}

/// Checks each case. A case has a merge patch to apply to `valid`, and a part of the expected error
/// message, or `""` if no error is expected. `wrap` builds a whole object around the patched value.
fn check(kind: &str, wrap: fn(Value) -> Value, valid: &Value, cases: &[(Value, &str)]) {
    let (_, errors) = created(kind, wrap(valid.clone()));
    assert_eq!(errors, "", "{kind}");
    for (change, expected) in cases {
        let (_, errors) = created(kind, wrap(merge::apply(valid, change)));
        assert!(
            errors.contains(expected) && errors.is_empty() == expected.is_empty(),
            "{kind} {change}: {errors}"
        );
    }
}

#[test]
fn webhooks() {
    let valid = json!({"name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"], "rules": rules(),
        "clientConfig": {"service": {"namespace": "a", "name": "b"}}});
    let url = |url: &str| json!({"clientConfig": {"service": null, "url": url}});
    let condition =
        |source: &str| json!({"matchConditions": [{"name": "a", "expression": source}]});
    let resources =
        |list: Value| json!({"rules": [merge::apply(&rules()[0], &json!({"resources": list}))]});
    let cases = [
        (json!({"name": "a.b"}), "at least three segments"),
        (
            json!({"sideEffects": "Some"}),
            "sideEffects: Unsupported value",
        ),
        (json!({"timeoutSeconds": 31}), "between 1 and 30 seconds"),
        (
            json!({"admissionReviewVersions": ["v2"]}),
            "at least one of v1, v1beta1",
        ),
        (
            json!({"clientConfig": {"url": "https://a"}}),
            "exactly one of url or service",
        ),
        (
            json!({"clientConfig": {"service": {"path": "/a//b"}}}),
            "segment[1] may not be empty",
        ),
        (url("https://a.example:8443/b"), ""),
        (
            url("http://a.example"),
            "'https' is the only allowed URL scheme",
        ),
        (url("https://u:p@a.example"), "user information"),
        (url("https://a.example/?a=b"), "query parameters"),
        (resources(json!(["*", "pods/exec"])), ""),
        (
            resources(json!(["pods/*", "pods/exec"])),
            "if 'pods/*' is present",
        ),
        (resources(json!(["*/*", "pods"])), "if '*/*' is present"),
        (
            condition(
                "request.namespace != 'a' && authorizer.group('').resource('pods').namespace('a').check('get').allowed()",
            ),
            "",
        ),
        (condition("... [] bad"), "compilation failed"),
        (
            condition("request.nothing == 1"),
            "undefined field 'nothing'",
        ),
        (
            condition("params.a == 1"),
            "undeclared reference to 'params'",
        ),
        (
            condition("request.name"),
            "must evaluate to bool but got string",
        ),
    ];
    for kind in [
        "MutatingWebhookConfiguration",
        "ValidatingWebhookConfiguration",
    ] {
        check(kind, |hook| json!({"webhooks": [hook]}), &valid, &cases);
        let (defaulted, _) = created(kind, json!({"webhooks": [valid]}));
        let hook = &defaulted["webhooks"][0];
        let defaults = [
            "/failurePolicy",
            "/timeoutSeconds",
            "/clientConfig/service/port",
            "/rules/0/scope",
        ];
        assert_eq!(
            json!(defaults.map(|at| hook.pointer(at))),
            json!(["Fail", 10, 443, "*"])
        );
    }
}

#[test]
fn policies_and_bindings() {
    let spec = |spec| json!({"spec": spec});
    let valid = json!({"matchConstraints": {"resourceRules": rules()}, "validations": [{"expression": "true"}]});
    check(
        "ValidatingAdmissionPolicy",
        spec,
        &valid,
        &[
            (
                json!({"validations": null}),
                "must contain at least one item",
            ),
            (
                json!({"matchConstraints": {"resourceRules": null}}),
                "resourceRules: Required value",
            ),
            (
                json!({"variables": [{"name": "a", "expression": "variables.a"}]}),
                "undefined field 'a'",
            ),
            (
                json!({"variables": [{"name": "a-b", "expression": "1"}]}),
                "valid CEL identifier",
            ),
            (
                json!({"validations": [{"expression": "true", "messageExpression": "1"}]}),
                "must evaluate to string",
            ),
            (
                json!({"auditAnnotations": [{"key": "k", "valueExpression": "null"}]}),
                "",
            ),
        ],
    );
    let patch = |source: &str| json!({"mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": source}}]});
    let valid = json!({"matchConstraints": {"resourceRules": rules()}, "reinvocationPolicy": "Never", "mutations": [
        {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{spec: Object.spec{replicas: 1}}"}}]});
    check(
        "MutatingAdmissionPolicy",
        spec,
        &valid,
        &[
            (
                json!({"reinvocationPolicy": null}),
                "reinvocationPolicy: Required value",
            ),
            (
                patch("[JSONPatch{op: 'add', path: '/' + jsonpatch.escapeKey('a/b'), value: 1}]"),
                "",
            ),
            (patch("[JSONPatch{verb: 'add'}]"), "undefined field 'verb'"),
            (patch("1"), "must evaluate to list"),
        ],
    );
    check(
        "ValidatingAdmissionPolicyBinding",
        spec,
        &json!({"policyName": "a", "validationActions": ["Deny"]}),
        &[
            (
                json!({"validationActions": ["Deny", "Warn"]}),
                "both Deny and Warn",
            ),
            (
                json!({"paramRef": {"name": "a"}}),
                "parameterNotFoundAction: Required value",
            ),
        ],
    );
    check(
        "MutatingAdmissionPolicyBinding",
        spec,
        &json!({"policyName": "a"}),
        &[(json!({"policyName": ""}), "Required value")],
    );
}

#[test]
fn type_checking_uses_the_schema_of_the_matched_kind() {
    for (source, expected) in [
        (
            "object.spec.replicas > 1 && object.metadata.labels['a'] == 'b'",
            None,
        ),
        (
            "object.spec.replicas > '1'",
            Some("applied to '(int, string)'"),
        ),
        ("object.spec.colour == 1", Some("undefined field 'colour'")),
    ] {
        let spec = json!({"matchConstraints": {"resourceRules": rules()}, "validations": [{"expression": source}]});
        let found = super::type_check::warnings(
            &serde_json::from_value(spec).unwrap(),
            &Catalog::built_in(),
        );
        assert_eq!(found.len(), expected.iter().count(), "{source}: {found:?}");
        if let Some(text) = expected {
            assert!(found[0].warning.contains(text), "{found:?}");
        }
    }
}
