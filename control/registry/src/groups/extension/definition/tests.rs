//! Tests of CRD validation, with upstream's messages.

use caravel_api::Kind;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Value, json};

use crate::resource;

/// A CRD with this schema. The members of `overrides` replace those of its default spec.
fn definition(schema: Value, overrides: Value) -> Value {
    let mut crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "xs.e.com"},
        "spec": {"group": "e.com", "scope": "Namespaced", "names": {"plural": "xs", "kind": "X"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]},
    });
    for (name, value) in overrides.as_object().unwrap() {
        crd["spec"][name] = value.clone();
    }
    crd
}

fn validation_errors(crd: Value) -> String {
    let strategy = resource(CustomResourceDefinition::resource_type());
    let mut object = strategy.from_value(crd).unwrap();
    strategy.prepare_create(&mut *object);
    strategy.apply_defaults(&mut *object);
    let errors = strategy.validate(&*object).0;
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    errors.join("\n")
}

#[test]
fn schemas_must_be_structural() {
    let at = "spec.validation.openAPIV3Schema";
    for (schema, expected) in [
        (json!({"type": "object"}), String::new()),
        (
            json!({}),
            format!("{at}.type: Required value: must not be empty at the root"),
        ),
        (
            json!({"type": "object", "properties": {"a": {}}}),
            format!(
                "{at}.properties[a].type: Required value: must not be empty for specified object fields"
            ),
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "array"}}}),
            format!("{at}.properties[a].items: Required value: must be specified"),
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "string", "pattern": "[a"}}}),
            format!(
                r#"{at}.properties[a].pattern: Invalid value: "[a": must be a valid regular expression, but isn't: error parsing regexp: unclosed character class"#
            ),
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "integer", "default": "x"}}}),
            format!(
                r#"{at}.properties[a].default: Invalid value: "string":  in body must be of type integer: "string""#
            ),
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "array", "items": {"type": "object", "properties": {"k": {"type": "string"}}}, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]}}}),
            format!(
                "{at}.properties[a].items.properties[k].default: Required value: this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property"
            ),
        ),
    ] {
        assert_eq!(
            validation_errors(definition(schema.clone(), json!({}))),
            expected,
            "{schema}"
        );
    }
}

#[test]
fn the_spec_is_validated() {
    let object = || json!({"type": "object"});
    let version = |name: &str, storage: bool| json!({"name": name, "served": true, "storage": storage, "schema": {"openAPIV3Schema": object()}});
    for (spec, expected) in [
        (
            json!({"group": "ecom"}),
            "metadata.name: Invalid value: \"xs.e.com\": must be spec.names.plural+\".\"+spec.group\nspec.group: Invalid value: \"ecom\": should be a domain with at least one dot",
        ),
        (
            json!({"scope": "Galaxy"}),
            r#"spec.scope: Unsupported value: "Galaxy": supported values: "Cluster", "Namespaced""#,
        ),
        (
            json!({"versions": [version("v1", true), version("v2", true)]}),
            r#"spec.versions: Invalid value: ["v1","v2"]: must have exactly one version marked as storage version
status.storedVersions: Invalid value: ["v1"]: must have the storage version v2"#,
        ),
        (
            json!({"conversion": {"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": {"url": "http://e.com/"}}}}),
            "spec.conversion.webhookClientConfig.url: Invalid value: \"http\": 'https' is the only allowed URL scheme; desired format: https://host[/path]",
        ),
        (
            json!({"versions": [version("v1", true), version("v2", false)]}),
            "",
        ),
    ] {
        assert_eq!(
            validation_errors(definition(object(), spec.clone())),
            expected,
            "{spec}"
        );
    }
}

/// Returns the errors of a CRD whose objects have this schema for their `spec`.
fn errors_of_spec_schema(schema: Value) -> String {
    validation_errors(definition(
        json!({"type": "object", "properties": {"spec": schema}}),
        json!({}),
    ))
}

#[test]
fn rules_must_compile_and_stay_within_the_cost_budget() {
    let properties = json!({
        "n": {"type": "integer", "default": 1},
        "many": {"type": "array", "items": {"type": "string"}},
        "few": {"type": "array", "maxItems": 25, "items": {"type": "string", "maxLength": 10}},
    });
    // Each row has a rule and a part of its error, which is empty for a valid rule.
    for (rule, expected) in [
        (json!({"rule": "self.few.all(x, x.contains('a'))"}), ""),
        (
            json!({"rule": "self.many.all(x, x.contains('a'))"}),
            "estimated rule cost exceeds budget by factor of more than 100x",
        ),
        (json!({"rule": " "}), "rule is not specified"),
        (json!({"rule": "has(self.none)"}), "undefined field 'none'"),
        (json!({"rule": "self.n"}), "must evaluate to a bool"),
        // The default of `n` breaks this rule.
        (
            json!({"rule": "self.n > 1"}),
            "default: Invalid value: failed rule",
        ),
        (
            json!({"rule": "true", "messageExpression": "1"}),
            "must evaluate to a string",
        ),
        (
            json!({"rule": "true", "optionalOldSelf": true}),
            "may not be set if oldSelf is not used",
        ),
        (
            json!({"rule": "true", "fieldPath": "é.n"}),
            "must be a valid path",
        ),
    ] {
        let got = errors_of_spec_schema(
            json!({"type": "object", "default": {"few": []}, "x-kubernetes-validations": [rule], "properties": properties}),
        );
        if expected.is_empty() {
            assert_eq!(got, "", "{rule}");
        } else {
            assert!(got.contains(expected), "{rule}: {got}");
        }
    }
    // `oldSelf` is not allowed in a list whose items cannot be matched with their old versions.
    let item =
        json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self == oldSelf"}]});
    assert!(
        errors_of_spec_schema(json!({"type": "array", "items": item})).contains("uncorrelatable")
    );
}

#[test]
fn crd_default_expansion_and_compiled_regex_size_are_limited() {
    // Each of the four levels has a default with 1,000 items, which would expand to 1,000^4.
    let nested = (0..4).fold(json!({"type": "string"}), |inner, _| {
        json!({"type": "array", "default": vec![json!({}); 1000], "items": {"type": "object", "properties": {"a": inner}}})
    });
    assert!(errors_of_spec_schema(nested).contains("defaults must not expand"));
    // Each pattern is different, and repeats `a` 50,000 times.
    let patterns: Vec<_> = (0..100)
        .map(|n| json!({"pattern": format!("{n}(a{{1000}}){{50}}")}))
        .collect();
    assert!(
        errors_of_spec_schema(json!({"type": "string", "allOf": patterns}))
            .contains("64 MiB together")
    );
}
