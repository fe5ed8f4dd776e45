//! Checks that the OpenAPI documents contain what kubectl looks for.

use serde_json::Value;

use super::*;

fn v3(path: &str) -> Value {
    serde_json::from_slice(&v3_document(&Catalog::built_in(), path).unwrap().body()).unwrap()
}

#[test]
fn the_index_names_every_document() {
    let index: Value =
        serde_json::from_slice(&v3_index(&Catalog::built_in(), &BTreeMap::new()).body()).unwrap();
    let apps = index["paths"]["apis/apps/v1"]["serverRelativeURL"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        apps,
        format!(
            "/openapi/v3/apis/apps/v1?hash={}",
            v3_document(&Catalog::built_in(), "apis/apps/v1")
                .unwrap()
                .etag
        )
    );
    assert!(index["paths"].get("api/v1").is_some());
    assert!(v3_document(&Catalog::built_in(), "apis/nobody/v1").is_none());
}

#[test]
fn explain_finds_a_kind_and_its_fields() {
    let apps = v3("apis/apps/v1");
    let gvk = &apps["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments"]["get"]["x-kubernetes-group-version-kind"];
    let definition = &apps["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"];
    assert_eq!(&definition["x-kubernetes-group-version-kind"][0], gvk);
    let strategy = &apps["components"]["schemas"]["io.k8s.api.apps.v1.DeploymentSpec"]["properties"]
        ["strategy"];
    assert_eq!(
        strategy["allOf"][0]["$ref"],
        "#/components/schemas/io.k8s.api.apps.v1.DeploymentStrategy"
    );
    assert_eq!(strategy["x-kubernetes-patch-strategy"], "retainKeys");
    let containers =
        &apps["components"]["schemas"]["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
    assert_eq!(
        containers["items"]["allOf"][0]["$ref"],
        "#/components/schemas/io.k8s.api.core.v1.Container"
    );
    assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
    assert_eq!(containers["x-kubernetes-list-map-keys"][0], "name");
    assert!(!definition["description"].as_str().unwrap().is_empty());
}

#[test]
fn the_required_fields_match_kubernetes() {
    // Each case has the document, the type, and the type's expected `required` list as JSON.
    let cases = [
        ("api/v1", "core.v1.Pod", "null"),
        (
            "api/v1",
            "core.v1.Event",
            r#"["involvedObject","metadata"]"#,
        ),
        ("api/v1", "core.v1.LocalObjectReference", "null"),
        ("api/v1", "core.v1.SecretKeySelector", r#"["key"]"#),
        ("api/v1", "core.v1.Container", r#"["name"]"#),
        (
            "apis/authentication.k8s.io/v1",
            "authentication.v1.TokenReview",
            r#"["spec"]"#,
        ),
    ];
    for (path, name, expected) in cases {
        let definition = &v3(path)["components"]["schemas"][format!("io.k8s.api.{name}")];
        assert!(definition.is_object(), "{name}");
        assert_eq!(definition["required"].to_string(), expected, "{name}");
    }
}

#[test]
fn every_patch_operation_supports_field_validation_dry_run_and_strategic_merge() {
    for (path, item) in v3("apis/apps/v1")["paths"].as_object().unwrap() {
        let Some(patch) = item.get("patch") else {
            continue;
        };
        let names: Vec<&str> = patch["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|parameter| parameter["name"].as_str())
            .collect();
        assert!(
            names.contains(&"fieldValidation") && names.contains(&"dryRun"),
            "{path}"
        );
        assert!(
            patch["requestBody"]["content"]
                .get("application/strategic-merge-patch+json")
                .is_some(),
            "{path}"
        );
    }
}

#[test]
fn every_reference_resolves() {
    fn check(value: &Value, root: &Value) {
        match value {
            Value::Object(object) => {
                if let Some(target) = object.get("$ref").and_then(Value::as_str) {
                    assert!(
                        root.pointer(target.trim_start_matches('#')).is_some(),
                        "{target}"
                    );
                }
                object.values().for_each(|value| check(value, root));
            }
            Value::Array(items) => items.iter().for_each(|value| check(value, root)),
            _ => {}
        }
    }
    for path in [
        "api/v1",
        "apis/apps/v1",
        "apis/rbac.authorization.k8s.io/v1",
    ] {
        let document = v3(path);
        check(&document, &document);
    }
    let as_protobuf = false;
    let v2: Value =
        serde_json::from_slice(&v2_document(&Catalog::built_in(), Vec::new(), as_protobuf).body())
            .unwrap();
    check(&v2, &v2);
    assert!(
        v2["definitions"]
            .get("io.k8s.api.apps.v1.Deployment")
            .is_some()
    );
}

#[test]
fn the_protobuf_document_starts_with_the_swagger_version() {
    let as_protobuf = true;
    let body = v2_document(&Catalog::built_in(), Vec::new(), as_protobuf).body();
    // These bytes are field 1 (`swagger`) with the value "2.0", and the tag of field 2 (`info`).
    assert_eq!(&body[..6], b"\x0a\x032.0\x12");
}
