//! Validates environment variables and downward API references.
//!
//! Follows `ValidateEnv`, `ValidateEnvFrom` and the downward API checks in Kubernetes'
//! `pkg/apis/core/{validation,pods}`.

use k8s_openapi::api::core::v1::{
    EnvFromSource, EnvVar, ObjectFieldSelector, ResourceFieldSelector,
};

use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

/// Fields that an environment variable may take its value from.
pub const ENV_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// Fields that a file of a downward API volume may take its content from.
pub const VOLUME_FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
/// Every field that the downward API knows, for any use.
const KNOWN_FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.serviceAccountName",
    "spec.schedulerName",
    "status.phase",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const CPU_DIVISORS: &[&str] = &["1m", "1"];
const BYTE_DIVISORS: &[&str] = &[
    "1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei",
];

pub fn validate(errors: &mut ErrorList, vars: &[EnvVar], at: &FieldPath) {
    for (index, var) in vars.iter().enumerate() {
        let at = at.index(index);
        if var.name.is_empty() {
            errors.required(&at.child("name"), "");
        } else {
            errors.report_problems(&at.child("name"), &var.name, names::env_name(&var.name));
        }
        value_from(errors, var, &at.child("valueFrom"));
    }
}

fn value_from(errors: &mut ErrorList, var: &EnvVar, at: &FieldPath) {
    let Some(from) = &var.value_from else { return };
    let mut source_count = 0;
    if let Some(reference) = &from.field_ref {
        source_count += 1;
        field_ref(errors, reference, ENV_FIELDS, &at.child("fieldRef"));
    }
    if let Some(reference) = &from.resource_field_ref {
        source_count += 1;
        let in_volume = false;
        resource_ref(errors, reference, in_volume, &at.child("resourceFieldRef"));
    }
    if let Some(reference) = &from.config_map_key_ref {
        source_count += 1;
        key_ref(
            errors,
            &reference.name,
            &reference.key,
            &at.child("configMapKeyRef"),
        );
    }
    if let Some(reference) = &from.secret_key_ref {
        source_count += 1;
        key_ref(
            errors,
            &reference.name,
            &reference.key,
            &at.child("secretKeyRef"),
        );
    }
    if let Some(reference) = &from.file_key_ref {
        source_count += 1;
        let at = at.child("fileKeyRef");
        for (name, value) in [
            ("key", &reference.key),
            ("volumeName", &reference.volume_name),
            ("path", &reference.path),
        ] {
            if value.is_empty() {
                errors.required(&at.child(name), "");
            }
        }
    }
    if source_count == 0 {
        errors.invalid(at, "", "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`");
    } else if non_empty(&var.value).is_some() {
        errors.invalid(at, "", "may not be specified when `value` is not empty");
    } else if source_count > 1 {
        errors.invalid(
            at,
            "",
            "may not have more than one field specified at a time",
        );
    }
}

fn key_ref(errors: &mut ErrorList, name: &str, key: &str, at: &FieldPath) {
    errors.report_problems(&at.child("name"), name, names::dns_subdomain(name));
    if key.is_empty() {
        errors.required(&at.child("key"), "");
    } else {
        errors.report_problems(&at.child("key"), key, names::config_key(key));
    }
}

/// Splits a path such as `metadata.labels['key']` into `metadata.labels` and `key`.
fn subscript(path: &str) -> Option<(&str, &str)> {
    path.strip_suffix("']")?.split_once("['")
}

pub fn field_ref(
    errors: &mut ErrorList,
    reference: &ObjectFieldSelector,
    allowed: &[&str],
    at: &FieldPath,
) {
    if non_empty(&reference.api_version).is_none() {
        return errors.required(&at.child("apiVersion"), "");
    }
    let path = reference.field_path.as_str();
    let path_at = at.child("fieldPath");
    if path.is_empty() {
        return errors.required(&path_at, "");
    }
    if let Some((map, key)) = subscript(path) {
        return match map {
            "metadata.annotations" => {
                errors.report_problems(at, key, names::qualified_name(&key.to_lowercase()))
            }
            "metadata.labels" => errors.report_problems(at, key, names::qualified_name(key)),
            _ => errors.invalid(
                &path_at,
                path,
                format!(
                    "error converting fieldPath: field label does not support subscript: {path}"
                ),
            ),
        };
    }
    if !KNOWN_FIELDS.contains(&path) {
        errors.invalid(
            &path_at,
            path,
            format!("error converting fieldPath: field label not supported: {path}"),
        );
    } else if !allowed.contains(&path) {
        errors.not_supported(&path_at, path, allowed);
    }
}

pub fn resource_ref(
    errors: &mut ErrorList,
    reference: &ResourceFieldSelector,
    in_volume: bool,
    at: &FieldPath,
) {
    let resource = reference.resource.as_str();
    let is_huge_pages =
        resource.starts_with("limits.hugepages-") || resource.starts_with("requests.hugepages-");
    if in_volume && non_empty(&reference.container_name).is_none() {
        errors.required(&at.child("containerName"), "");
    } else if resource.is_empty() {
        errors.required(&at.child("resource"), "");
    } else if !RESOURCES.contains(&resource) && !is_huge_pages {
        errors.not_supported(&at.child("resource"), resource, RESOURCES);
    }
    let divisor = reference
        .divisor
        .as_ref()
        .map_or("", |quantity| quantity.0.as_str());
    if matches!(divisor, "" | "0") {
        return;
    }
    let resource_description = match resource {
        "limits.cpu" | "requests.cpu" => "cpu",
        "limits.memory" | "requests.memory" => "memory",
        "limits.ephemeral-storage" | "requests.ephemeral-storage" => "local ephemeral storage",
        _ if is_huge_pages => "hugepages",
        _ => return,
    };
    let (allowed, allowed_text) = if resource_description == "cpu" {
        (CPU_DIVISORS, "1m and 1")
    } else {
        (
            BYTE_DIVISORS,
            "1, 1k, 1M, 1G, 1T, 1P, 1E, 1Ki, 1Mi, 1Gi, 1Ti, 1Pi, 1Ei",
        )
    };
    if !allowed.contains(&divisor) {
        errors.invalid(
            &at.child("divisor"),
            resource,
            format!("only divisor's values {allowed_text} are supported with the {resource_description} resource"),
        );
    }
}

/// Validates `envFrom`.
pub fn validate_from(errors: &mut ErrorList, sources: &[EnvFromSource], at: &FieldPath) {
    for (index, source) in sources.iter().enumerate() {
        let item = at.index(index);
        if let Some(prefix) = non_empty(&source.prefix) {
            errors.report_problems(&item.child("prefix"), prefix, names::env_name(prefix));
        }
        if let Some(reference) = &source.config_map_ref {
            source_name(errors, &reference.name, &item.child("configMapRef"));
        }
        if let Some(reference) = &source.secret_ref {
            source_name(errors, &reference.name, &item.child("secretRef"));
        }
        match (&source.config_map_ref, &source.secret_ref) {
            (None, None) => {
                errors.invalid(at, "", "must specify one of: `configMapRef` or `secretRef`")
            }
            (Some(_), Some(_)) => errors.invalid(
                at,
                "",
                "may not have more than one field specified at a time",
            ),
            _ => {}
        }
    }
}

/// Validates the name of the ConfigMap or Secret in an `envFrom` item.
fn source_name(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    let at = at.child("name");
    if name.is_empty() {
        errors.required(&at, "");
    } else {
        errors.report_problems(&at, name, names::dns_subdomain(name));
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use serde_json::json;

    #[test]
    fn variables() {
        let field = |path: &str| json!({"name": "A", "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}}});
        for (given, want) in [
            (json!({"name": "A", "value": "b"}), "[]"),
            (json!({"name": ""}), "e[0].name: Required value"),
            (
                json!({"name": "A=B"}),
                "e[0].name: Invalid value: \"A=B\": a valid environment variable name",
            ),
            (field("metadata.name"), "[]"),
            (field("metadata.labels['app']"), "[]"),
            (
                field("metadata.labels"),
                "e[0].valueFrom.fieldRef.fieldPath: Unsupported value: \"metadata.labels\": supported values: \"metadata.name\"",
            ),
            (
                field("status.pid"),
                "e[0].valueFrom.fieldRef.fieldPath: Invalid value: \"status.pid\": error converting fieldPath: field label not supported: status.pid",
            ),
            (
                json!({"name": "A", "valueFrom": {}}),
                "e[0].valueFrom: Invalid value: \"\": must specify one of: `fieldRef`",
            ),
            (
                json!({"name": "A", "value": "b", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}),
                "e[0].valueFrom: Invalid value: \"\": may not be specified when `value` is not empty",
            ),
            (
                json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "c", "key": ""}}}),
                "e[0].valueFrom.configMapKeyRef.key: Required value",
            ),
            (
                json!({"name": "A", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "2"}}}),
                "only divisor's values 1m and 1 are supported",
            ),
            (
                json!({"name": "A", "valueFrom": {"resourceFieldRef": {"resource": "limits.gpu"}}}),
                "resourceFieldRef.resource: Unsupported value: \"limits.gpu\"",
            ),
        ] {
            let vars: Vec<EnvVar> = serde_json::from_value(json!([given])).unwrap();
            let mut errors = ErrorList::new();
            validate(&mut errors, &vars, &FieldPath::Root.child("e"));
            let message = errors.into_errors().message();
            assert!(message.contains(want), "{given}: {message}");
        }
    }
}
