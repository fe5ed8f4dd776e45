//! Tests how a CRD's structural schema validates, ratchets, prunes and defaults custom resources.
//! *Ratcheting* accepts an invalid value if an update leaves it unchanged.

use caravel_api::Path;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::JSONSchemaProps;
use serde_json::{Value, json};

use super::Structural;

/// A schema whose `spec` has these properties.
fn schema(properties: Value) -> Structural {
    let root = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}});
    let root: JSONSchemaProps = serde_json::from_value(root).unwrap();
    Structural::read(&root).unwrap()
}

/// Validates `spec`, and returns the error messages. `old` is the previous spec in an update.
fn errors(schema: &Structural, spec: Value, old: Option<Value>) -> Vec<String> {
    let (new, old) = (json!({"spec": spec}), old.map(|spec| json!({"spec": spec})));
    let found = schema.judge(&new, old.as_ref(), &Path::root());
    found.iter().map(ToString::to_string).collect()
}

#[test]
fn errors_have_upstreams_messages() {
    for (property, value, expected) in [
        (
            json!({"type": "integer", "minimum": 1, "maximum": 10}),
            json!(11),
            r#"spec.x: Invalid value: 11: spec.x in body should be less than or equal to 10"#,
        ),
        (
            json!({"type": "integer"}),
            json!("many"),
            r#"spec.x: Invalid value: "string": spec.x in body must be of type integer: "string""#,
        ),
        (
            json!({"type": "string", "pattern": "^a+$"}),
            json!("b"),
            r#"spec.x: Invalid value: "b": spec.x in body should match '^a+$'"#,
        ),
        (
            json!({"type": "string", "enum": ["a", "b"]}),
            json!("c"),
            r#"spec.x: Unsupported value: "c": supported values: "a", "b""#,
        ),
        (
            json!({"type": "string", "maxLength": 2}),
            json!("abc"),
            "spec.x: Too long: may not be more than 2 bytes",
        ),
        (
            json!({"type": "array", "items": {"type": "string"}, "maxItems": 1}),
            json!(["a", "b"]),
            "spec.x: Too many: 2: must have at most 1 item",
        ),
        (
            json!({"type": "object", "required": ["y"], "properties": {"y": {"type": "string"}}}),
            json!({}),
            "spec.x.y: Required value",
        ),
        (
            json!({"x-kubernetes-int-or-string": true}),
            json!(1.5),
            r#"spec.x: Invalid value: "number": spec.x in body must be of type integer,string: "number""#,
        ),
        (
            json!({"type": "string", "format": "date-time"}),
            json!("soon"),
            r#"spec.x: Invalid value: "soon": spec.x in body must be of type date-time: "soon""#,
        ),
        (json!({"type": "string", "nullable": true}), json!(null), ""),
        (
            json!({"type": "string"}),
            json!(null),
            r#"spec.x: Invalid value: "null": spec.x in body must be of type string: "null""#,
        ),
    ] {
        let schema = schema(json!({"x": property}));
        let found = errors(&schema, json!({"x": value}), None);
        assert_eq!(found.join("\n"), expected);
    }
}

#[test]
fn unchanged_invalid_values_are_ratcheted() {
    let schema = schema(json!({
        "a": {"type": "string", "maxLength": 2},
        "list": {
            "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
            "items": {"type": "object", "properties": {"k": {"type": "string"}, "n": {"type": "integer", "maximum": 3}}},
        },
    }));
    let old = json!({"a": "long", "list": [{"k": "x", "n": 5}, {"k": "y", "n": 1}]});
    let moved = json!({"a": "long", "list": [{"k": "y", "n": 1}, {"k": "x", "n": 5}]});
    assert!(errors(&schema, moved, Some(old.clone())).is_empty());
    let worse = json!({"a": "longer", "list": [{"k": "x", "n": 6}]});
    assert_eq!(errors(&schema, worse, Some(old)).len(), 2);
}

#[test]
fn unknown_fields_are_pruned_and_defaults_applied() {
    let schema = schema(json!({
        "known": {"type": "integer", "default": 1},
        "open": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"closed": {"type": "object"}}},
        "map": {"type": "object", "additionalProperties": {"type": "object", "properties": {"d": {"type": "string", "default": "e"}}}},
        "embedded": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"spec": {"type": "object"}}},
        "strict": {"type": "string"},
    }));
    let mut object = json!({"kind": "X", "metadata": {"name": "a"}, "spec": {
        "foo": 1, "open": {"any": 1, "closed": {"b": 2}}, "map": {"m": {"c": 3}}, "strict": null,
        "embedded": {"kind": "Y", "metadata": {"labels": {}}, "data": 1, "spec": {}},
    }});
    let unknown = schema.prune(&mut object);
    assert_eq!(
        unknown,
        [
            "spec.embedded.data",
            "spec.foo",
            "spec.map.m.c",
            "spec.open.closed.b"
        ]
    );
    schema.drop_nulls(&mut object);
    // Apply the defaults, with a limit of 1000 bytes on their total size.
    schema.fill(&mut object, &mut 1000).unwrap();
    assert_eq!(
        object["spec"],
        json!({"known": 1, "open": {"any": 1, "closed": {}}, "map": {"m": {"d": "e"}}, "embedded": {"kind": "Y", "metadata": {"labels": {}}, "spec": {}}})
    );
}

#[test]
fn sets_and_maps_reject_duplicates() {
    let schema = schema(json!({
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
        "map": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"], "items": {"type": "object"}},
    }));
    let object =
        json!({"spec": {"set": ["a", "b", "a", "a"], "map": [{"k": 1, "v": 1}, {"k": 1, "v": 2}]}});
    let found = schema.duplicates(&object, &Path::root());
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(
        found,
        [
            r#"spec.map[1]: Duplicate value: {"k":1}"#,
            r#"spec.set[2]: Duplicate value: "a""#
        ]
    );
}
