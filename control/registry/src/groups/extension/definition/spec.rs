//! Validates a CRD's spec. Its OpenAPI schemas are validated in the module `schema`.
//!
//! Upstream moves the fields that all versions share to the top level before it validates them, so
//! an error in the schema of a single-version CRD has the path `spec.validation`. This file reports
//! errors under the same paths as upstream. Follows
//! `pkg/apis/apiextensions/validation/validation.go`.

use caravel_api::Path;
use caravel_cel::Patterns;
use caravel_schema::Structural;
use caravel_schema::structural::Type;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceColumnDefinition, CustomResourceConversion, CustomResourceDefinitionSpec,
    CustomResourceDefinitionVersion, CustomResourceSubresources, JSONSchemaProps,
};
use serde_json::json;

use super::{names, schema};
use crate::groups::admissionregistration::client_config;
use crate::groups::extension::blocking::blocking;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names::{dns_1035_label, dns_subdomain};

const COLUMN_TYPES: &str = "boolean,date,integer,number,string";
const COLUMN_FORMATS: &[&str] = &[
    "byte",
    "date",
    "date-time",
    "double",
    "float",
    "int32",
    "int64",
    "password",
];
const MAX_SELECTABLE_FIELDS: usize = 8;

type Spec = CustomResourceDefinitionSpec;
type Version = CustomResourceDefinitionVersion;

pub(super) fn validate(errors: &mut ErrorList, spec: &Spec, old: Option<&Spec>) {
    let at = FieldPath::Root.child("spec");
    validate_group(errors, &spec.group, &at.child("group"));
    errors.one_of(
        &at.child("scope"),
        Some(&spec.scope),
        &["Cluster", "Namespaced"],
    );
    if spec.preserve_unknown_fields == Some(true)
        && old.is_none_or(|old| old.preserve_unknown_fields != Some(true))
    {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.invalid(&at.child("preserveUnknownFields"), true, detail);
    }
    // Compiling the schemas' CEL rules needs a large stack, which `blocking` provides.
    blocking(|| validate_versions(errors, spec, old, &at));
    let names_at = at.child("names");
    for (name, value) in [
        ("plural", Some(spec.names.plural.as_str())),
        ("singular", non_empty(&spec.names.singular)),
        ("kind", Some(spec.names.kind.as_str())),
        ("listKind", non_empty(&spec.names.list_kind)),
    ] {
        if value.is_none_or(str::is_empty) {
            errors.required(&names_at.child(name), "");
        }
    }
    names::validate(errors, &spec.names, &names_at);
    if let Some(conversion) = &spec.conversion {
        validate_conversion(errors, conversion, &at.child("conversion"));
    }
}

fn validate_group(errors: &mut ErrorList, group: &str, at: &FieldPath) {
    let problems = dns_subdomain(group);
    if group.is_empty() {
        errors.required(at, "");
    } else if !problems.is_empty() {
        errors.invalid(at, group, problems.join(","));
    } else if !group.contains('.') {
        errors.invalid(at, group, "should be a domain with at least one dot");
    }
}

/// Says which fields are *shared*, which means that they are the same in all versions.
struct SharedFields {
    schema: bool,
    subresources: bool,
    columns: bool,
    selectable_fields: bool,
}

impl SharedFields {
    fn of(versions: &[Version]) -> Self {
        Self {
            schema: is_shared(versions, |version| &version.schema),
            subresources: is_shared(versions, |version| &version.subresources),
            columns: is_shared(versions, |version| &version.additional_printer_columns),
            selectable_fields: is_shared(versions, |version| &version.selectable_fields),
        }
    }
}

fn is_shared<T: PartialEq>(versions: &[Version], field: impl Fn(&Version) -> &T) -> bool {
    versions
        .split_first()
        .is_some_and(|(first, others)| others.iter().all(|other| field(other) == field(first)))
}

/// Validates `spec.versions`. A shared field is validated only with the first version, and its
/// errors are reported under `spec` instead of `spec.versions[i]`.
fn validate_versions(errors: &mut ErrorList, spec: &Spec, old: Option<&Spec>, spec_at: &FieldPath) {
    let versions_at = spec_at.child("versions");
    let shared = SharedFields::of(&spec.versions);
    // Tracks the total size of the regular expressions in all versions.
    let mut patterns = Patterns::default();
    for (index, version) in spec.versions.iter().enumerate() {
        let version_at = versions_at.index(index);
        validate_version_name(errors, &version.name, &version_at.child("name"));
        validate_deprecation(errors, version, &version_at.child("deprecationWarning"));
        let validation = version.schema.as_ref();
        let Some(root) = validation.and_then(|validation| validation.open_api_v3_schema.as_ref())
        else {
            errors.required(&version_at.child("schema").child("openAPIV3Schema"), "");
            continue;
        };
        let must_validate = |field_is_shared: bool| index == 0 || !field_is_shared;
        let parent_at = |field_is_shared: bool| {
            if field_is_shared {
                *spec_at
            } else {
                version_at
            }
        };

        // An unchanged schema is not validated again, so that newer checks do not block updates.
        if must_validate(shared.schema) && !has_unchanged_schema(version, old) {
            let schema_at = if shared.schema {
                spec_at.child("validation")
            } else {
                version_at.child("schema")
            };
            let subresources = version.subresources.as_ref();
            let has_status = subresources.is_some_and(|subresources| subresources.status.is_some());
            schema::validate(errors, root, has_status, &mut patterns, &schema_at);
        }
        if must_validate(shared.subresources) {
            let at = parent_at(shared.subresources);
            validate_subresources(
                errors,
                version.subresources.as_ref(),
                &at.child("subresources"),
            );
        }
        if must_validate(shared.columns) {
            let at = parent_at(shared.columns);
            validate_columns(errors, version, &at.child("additionalPrinterColumns"));
        }
        if must_validate(shared.selectable_fields) {
            let at = parent_at(shared.selectable_fields);
            validate_selectable_fields(errors, version, root, &at.child("selectableFields"));
        }
    }
    validate_version_list(errors, &spec.versions, &versions_at);
}

fn validate_version_name(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    let problems = dns_1035_label(name);
    if !problems.is_empty() {
        errors.invalid(at, name, problems.join(","));
    }
}

/// Whether the spec before the update has a version with the same name and the same schema.
fn has_unchanged_schema(version: &Version, old: Option<&Spec>) -> bool {
    let Some(old) = old else {
        return false;
    };
    let old_version = old.versions.iter().find(|other| other.name == version.name);
    old_version.is_some_and(|old_version| old_version.schema == version.schema)
}

/// Checks that the versions have distinct names, and that exactly one is the storage version.
fn validate_version_list(errors: &mut ErrorList, versions: &[Version], at: &FieldPath) {
    let version_names = || {
        json!(
            versions
                .iter()
                .map(|version| &version.name)
                .collect::<Vec<_>>()
        )
    };
    let is_duplicate = |version: &Version| {
        let with_same_name = versions.iter().filter(|other| other.name == version.name);
        with_same_name.count() > 1
    };
    if versions.iter().any(is_duplicate) {
        errors.invalid(at, version_names(), "must contain unique version names");
    }
    if versions.iter().filter(|version| version.storage).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        errors.invalid(at, version_names(), detail);
    }
}

fn validate_deprecation(errors: &mut ErrorList, version: &Version, at: &FieldPath) {
    let Some(warning) = version.deprecation_warning.as_deref() else {
        return;
    };
    if version.deprecated != Some(true) {
        return errors.invalid(at, warning, "can only be set for deprecated versions");
    }
    if warning.len() > 256 {
        errors.invalid(at, warning, "must be <= 256 characters long");
    }
    if warning.is_empty() {
        errors.invalid(at, warning, "must not be an empty string");
    }
    if let Some((index, _)) = warning
        .char_indices()
        .find(|(_, character)| character.is_control())
    {
        let detail = format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {index}"
        );
        errors.invalid(at, warning, detail);
    }
}

fn report_missing_dot(errors: &mut ErrorList, path: &str, at: &FieldPath) {
    errors.invalid(at, path, "must be a simple json path starting with .");
}

fn validate_subresources(
    errors: &mut ErrorList,
    subresources: Option<&CustomResourceSubresources>,
    at: &FieldPath,
) {
    let Some(scale) = subresources.and_then(|subresources| subresources.scale.as_ref()) else {
        return;
    };
    for (name, path, prefix) in [
        (
            "scale.specReplicasPath",
            &scale.spec_replicas_path,
            ".spec.",
        ),
        (
            "scale.statusReplicasPath",
            &scale.status_replicas_path,
            ".status.",
        ),
    ] {
        let at = at.child(name);
        if path.is_empty() {
            errors.required(&at, "");
        } else if !path.starts_with('.') {
            report_missing_dot(errors, path, &at);
        } else if !path.starts_with(prefix) {
            let prefix = prefix.trim_end_matches('.');
            let detail = format!("should be a json path under {prefix}");
            errors.invalid(&at, path.as_str(), detail);
        }
    }
    if let Some(path) = non_empty(&scale.label_selector_path) {
        let at = at.child("scale.labelSelectorPath");
        if !path.starts_with('.') {
            report_missing_dot(errors, path, &at);
        } else if !path.starts_with(".spec.") && !path.starts_with(".status.") {
            errors.invalid(
                &at,
                path,
                "should be a json path under either .spec or .status",
            );
        }
    }
}

fn validate_columns(errors: &mut ErrorList, version: &Version, at: &FieldPath) {
    let columns = version.additional_printer_columns.iter().flatten();
    for (index, column) in columns.enumerate() {
        validate_column(errors, column, &at.index(index));
    }
}

fn validate_column(
    errors: &mut ErrorList,
    column: &CustomResourceColumnDefinition,
    at: &FieldPath,
) {
    if column.name.is_empty() {
        errors.required(&at.child("name"), "");
    }
    let type_at = at.child("type");
    let detail = format!("must be one of {COLUMN_TYPES}");
    if column.type_.is_empty() {
        errors.required(&type_at, detail);
    } else if !COLUMN_TYPES.split(',').any(|known| known == column.type_) {
        errors.invalid(&type_at, column.type_.as_str(), detail);
    }
    if let Some(format) = non_empty(&column.format)
        && !COLUMN_FORMATS.contains(&format)
    {
        let detail = format!("must be one of {}", COLUMN_FORMATS.join(","));
        errors.invalid(&at.child("format"), format, detail);
    }
    let path_at = at.child("JSONPath");
    if column.json_path.is_empty() {
        errors.required(&path_at, "");
    } else if !column.json_path.starts_with('.') {
        report_missing_dot(errors, &column.json_path, &path_at);
    }
}

/// `root` is the version's schema, to which the selectable fields refer.
fn validate_selectable_fields(
    errors: &mut ErrorList,
    version: &Version,
    root: &JSONSchemaProps,
    at: &FieldPath,
) {
    let Some(fields) = &version.selectable_fields else {
        return;
    };
    // `schema::validate` reports a schema that cannot be read.
    let Ok(structural) = Structural::read(root) else {
        return;
    };
    let mut seen: Vec<&str> = Vec::new();
    for (index, field) in fields.iter().enumerate() {
        let field_at = at.index(index);
        let path_at = field_at.child("jsonPath");
        let path = field.json_path.as_str();
        if path.is_empty() {
            errors.required(&path_at, "");
            continue;
        }
        let allows_brackets = false;
        let node = match structural.field(path, allows_brackets, &Path::root()) {
            Ok((node, _)) => node,
            Err(why) => {
                errors.invalid(&path_at, path, format!("is an invalid path: {why}"));
                continue;
            }
        };
        if path == ".metadata" || path.starts_with(".metadata.") {
            errors.invalid(&path_at, path, "must not point to fields in metadata");
        }
        if !matches!(node.kind, Type::String | Type::Boolean | Type::Integer) {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            errors.invalid(&path_at, path, detail);
        }
        if seen.contains(&path) {
            errors.duplicate(&path_at, path);
        } else {
            seen.push(path);
        }
    }
    if seen.len() > MAX_SELECTABLE_FIELDS {
        errors.too_many(at, seen.len(), MAX_SELECTABLE_FIELDS);
    }
}

fn validate_conversion(
    errors: &mut ErrorList,
    conversion: &CustomResourceConversion,
    at: &FieldPath,
) {
    let strategy_at = at.child("strategy");
    match conversion.strategy.as_str() {
        "Webhook" => {
            let webhook = conversion.webhook.clone().unwrap_or_default();
            let config_at = at.child("webhookClientConfig");
            match &webhook.client_config {
                None => errors.required(&config_at, "required when strategy is set to Webhook"),
                Some(config) => client_config::validate(
                    errors,
                    &client_config::of_conversion(config),
                    &config_at,
                ),
            }
            let versions = &webhook.conversion_review_versions;
            client_config::review_versions(errors, versions, &at.child("conversionReviewVersions"));
        }
        other => errors.one_of(&strategy_at, Some(other), &["None", "Webhook"]),
    }
    if conversion.webhook.is_some() && conversion.strategy == "None" {
        let detail = "should not be set when strategy is not set to Webhook";
        errors.forbidden(&at.child("webhookClientConfig"), detail);
    }
}
