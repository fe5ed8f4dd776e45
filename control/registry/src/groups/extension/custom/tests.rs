//! Tests of a custom resource's pruning, defaulting, validation and storage.

use caravel_api::catalog::{Catalog, Stored};
use caravel_api::{ResourceTypeRef, Revision};
use serde_json::{Value, json};

use crate::{Resource, resource as strategy_of};

/// Returns a catalog with a CRD of two versions. The first is the storage version.
fn catalog_with_crd() -> Catalog {
    let spec = json!({"type": "object", "required": ["size"], "properties": {
        "size": {"type": "integer", "minimum": 1}, "color": {"type": "string", "default": "red"}}});
    let schema = json!({"type": "object", "properties": {"spec": spec, "status": {"type": "object", "properties": {"replicas": {"type": "integer"}}}}});
    let version = |name: &str, storage: bool| {
        json!({
            "name": name, "served": true, "storage": storage, "schema": {"openAPIV3Schema": schema}, "selectableFields": [{"jsonPath": ".spec.color"}],
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.replicas"}},
        })
    };
    let names = json!({"plural": "xs", "singular": "x", "kind": "X", "listKind": "XList"});
    let object = json!({
        "metadata": {"name": "xs.e.com", "uid": "u", "generation": 1},
        "spec": {"group": "e.com", "scope": "Namespaced", "names": names, "versions": [version("v1", true), version("v2", false)]},
        "status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]},
    });
    let json = object.to_string().into();
    let stored = Stored {
        name: "xs.e.com",
        json: &json,
        revision: Revision(5),
    };
    Catalog::with(std::iter::once(stored), None)
}

fn type_of(catalog: &Catalog, version: &str) -> ResourceTypeRef {
    catalog.by_resource("e.com", version, "xs").unwrap().clone()
}

fn object(version: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("e.com/{version}"), "kind": "X", "metadata": {"name": "a", "namespace": "n"}, "spec": spec})
}

#[test]
fn objects_are_pruned_defaulted_and_validated() {
    let resource_type = type_of(&catalog_with_crd(), "v1");
    let strategy = strategy_of(&resource_type);
    for (spec, expected, expected_errors) in [
        (
            json!({"size": 2, "foo": 1}),
            json!({"size": 2, "color": "red"}),
            "",
        ),
        (
            json!({"color": "blue"}),
            json!({"color": "blue"}),
            "spec.size: Required value",
        ),
        (
            json!({"size": 0}),
            json!({"size": 0, "color": "red"}),
            "spec.size: Invalid value: 0: spec.size in body should be greater than or equal to 1",
        ),
    ] {
        let mut decoded = strategy.from_value(object("v1", spec)).unwrap();
        strategy.apply_defaults(&mut *decoded);
        assert_eq!(decoded.to_value()["spec"], expected);
        let errors = strategy.validate(&*decoded).0;
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(messages.join("\n"), expected_errors);
    }
    // The CRD has no version v3.
    assert!(strategy.from_value(object("v3", json!({}))).is_err());
}

#[test]
fn every_version_serves_the_stored_object() {
    let catalog = catalog_with_crd();
    let (first, second) = (type_of(&catalog, "v1"), type_of(&catalog, "v2"));
    let written = strategy_of(&second)
        .from_value(object("v2", json!({"size": 1})))
        .unwrap();
    let stored = strategy_of(&second).encode_stored(&*written);
    let value: Value = serde_json::from_slice(&stored).unwrap();
    assert_eq!(value["apiVersion"], "e.com/v1");
    for resource_type in [&first, &second] {
        let decoded = strategy_of(resource_type).decode_stored(&stored).unwrap();
        assert_eq!(
            decoded.to_value()["apiVersion"],
            resource_type.api_version()
        );
        let color = strategy_of(resource_type).field(&*decoded, "spec.color");
        assert_eq!(color.as_deref(), Some("red"));
    }
}

#[test]
fn status_and_spec_are_written_separately() {
    let resource_type = type_of(&catalog_with_crd(), "v1");
    let strategy: &dyn Resource = strategy_of(&resource_type);
    let read = |spec: Value, replicas: i64| {
        let mut value = object("v1", spec);
        value["status"] = json!({"replicas": replicas});
        value["metadata"]["generation"] = 1.into();
        strategy.from_value(value).unwrap()
    };
    let old = read(json!({"size": 1}), 1);
    let mut after_update = read(json!({"size": 2}), 2);
    strategy.prepare_update(&mut *after_update, &*old);
    let mut after_status_update = read(json!({"size": 2}), 2);
    strategy.prepare_status(&mut *after_status_update, &*old);
    // An update changes the spec and the generation, and keeps the old status.
    let updated = after_update.to_value();
    assert_eq!(updated["spec"]["size"], 2);
    assert_eq!(updated["metadata"]["generation"], 2);
    assert_eq!(updated["status"]["replicas"], 1);
    // An update of the status changes nothing else.
    let updated = after_status_update.to_value();
    assert_eq!(updated["spec"]["size"], 1);
    assert_eq!(updated["metadata"]["generation"], 1);
    assert_eq!(updated["status"]["replicas"], 2);
}

#[test]
fn an_empty_generate_name_is_not_stored() {
    let resource_type = type_of(&catalog_with_crd(), "v1");
    let mut value = object("v1", json!({"size": 1}));
    value["metadata"]["generateName"] = "".into();
    let decoded = strategy_of(&resource_type).from_value(value).unwrap();
    assert_eq!(decoded.meta().generate_name, None);
}
