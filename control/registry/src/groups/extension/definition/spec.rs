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
    CustomResourceDefinitionVersion, CustomResourceSubresources, SelectableField,
};
use serde_json::json;

use super::{names, schema};
use crate::groups::admissionregistration::client_config;
use crate::groups::extension::blocking::blocking;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names as rules;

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
    group(errors, &spec.group, &at.child("group"));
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
    blocking(|| versions(errors, spec, old, &at));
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
    if let Some(wanted) = &spec.conversion {
        conversion(errors, wanted, &at.child("conversion"));
    }
}

fn group(errors: &mut ErrorList, group: &str, at: &FieldPath) {
    let problems = rules::dns_subdomain(group);
    if group.is_empty() {
        errors.required(at, "");
    } else if !problems.is_empty() {
        errors.invalid(at, group, problems.join(","));
    } else if !group.contains('.') {
        errors.invalid(at, group, "should be a domain with at least one dot");
    }
}

/// Whether all versions have the same value for `part`. If so, errors in that value are reported
/// under `spec`, and not under `spec.versions[i]`.
fn is_same_in_all<T: PartialEq>(versions: &[Version], part: impl Fn(&Version) -> &T) -> bool {
    versions
        .split_first()
        .is_some_and(|(first, others)| others.iter().all(|other| part(other) == part(first)))
}

fn versions(errors: &mut ErrorList, spec: &Spec, old: Option<&Spec>, at: &FieldPath) {
    let (all, list) = (&spec.versions, at.child("versions"));
    // Tracks the total size of the regular expressions in all versions.
    let mut patterns = Patterns::default();
    let shares_schema = is_same_in_all(all, |version| &version.schema);
    let shares_subresources = is_same_in_all(all, |version| &version.subresources);
    let shares_columns = is_same_in_all(all, |version| &version.additional_printer_columns);
    let shares_selectable = is_same_in_all(all, |version| &version.selectable_fields);
    for (index, version) in all.iter().enumerate() {
        let version_at = list.index(index);
        let is_first = index == 0;
        let problems = rules::dns_1035_label(&version.name);
        if !problems.is_empty() {
            errors.invalid(
                &version_at.child("name"),
                version.name.as_str(),
                problems.join(","),
            );
        }
        deprecation(errors, version, &version_at.child("deprecationWarning"));
        let given_schema = version.schema.as_ref();
        let given_schema =
            given_schema.and_then(|given_schema| given_schema.open_api_v3_schema.as_ref());
        let before = old.and_then(|old| old.versions.iter().find(|one| one.name == version.name));
        let (version_path, top_level_path) = (version_at.child("schema"), at.child("validation"));
        let schema_at = if shares_schema {
            &top_level_path
        } else {
            &version_path
        };
        let Some(given_schema) = given_schema else {
            errors.required(&version_path.child("openAPIV3Schema"), "");
            continue;
        };
        // An unchanged schema is not validated again, so that newer checks do not block updates.
        let is_unchanged = before.is_some_and(|before| before.schema == version.schema);
        if !is_unchanged && (is_first || !shares_schema) {
            let status = version.subresources.as_ref();
            let has_status = status.is_some_and(|parts| parts.status.is_some());
            schema::validate(errors, given_schema, has_status, &mut patterns, schema_at);
        }
        let (version_path, top_level_path) =
            (version_at.child("subresources"), at.child("subresources"));
        if is_first || !shares_subresources {
            let parts_at = if shares_subresources {
                &top_level_path
            } else {
                &version_path
            };
            subresources(errors, version.subresources.as_ref(), parts_at);
        }
        let name = "additionalPrinterColumns";
        let (version_path, top_level_path) = (version_at.child(name), at.child(name));
        if is_first || !shares_columns {
            let columns_at = if shares_columns {
                &top_level_path
            } else {
                &version_path
            };
            let columns = version.additional_printer_columns.iter().flatten();
            for (index, one) in columns.enumerate() {
                column(errors, one, &columns_at.index(index));
            }
        }
        let (version_path, top_level_path) = (
            version_at.child("selectableFields"),
            at.child("selectableFields"),
        );
        if (is_first || !shares_selectable)
            && let Some(fields) = &version.selectable_fields
            && let Ok(tree) = Structural::read(given_schema)
        {
            let fields_at = if shares_selectable {
                &top_level_path
            } else {
                &version_path
            };
            selectable(errors, fields, &tree, fields_at);
        }
    }
    let version_names = || json!(all.iter().map(|version| &version.name).collect::<Vec<_>>());
    let is_duplicate = |version: &Version| {
        all.iter()
            .filter(|other| other.name == version.name)
            .count()
            > 1
    };
    if all.iter().any(is_duplicate) {
        errors.invalid(&list, version_names(), "must contain unique version names");
    }
    if all.iter().filter(|version| version.storage).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        errors.invalid(&list, version_names(), detail);
    }
}

fn deprecation(errors: &mut ErrorList, version: &Version, at: &FieldPath) {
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

/// Checks only that a JSON path starts with a dot, and returns whether it does.
fn simple_path(errors: &mut ErrorList, path: &str, at: &FieldPath) -> bool {
    let good = path.starts_with('.');
    if !good {
        errors.invalid(at, path, "must be a simple json path starting with .");
    }
    good
}

fn subresources(
    errors: &mut ErrorList,
    parts: Option<&CustomResourceSubresources>,
    at: &FieldPath,
) {
    let Some(scale) = parts.and_then(|parts| parts.scale.as_ref()) else {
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
        } else if simple_path(errors, path, &at) && !path.starts_with(prefix) {
            let prefix = prefix.trim_end_matches('.');
            let detail = format!("should be a json path under {prefix}");
            errors.invalid(&at, path.as_str(), detail);
        }
    }
    if let Some(path) = non_empty(&scale.label_selector_path) {
        let at = at.child("scale.labelSelectorPath");
        let is_under = |part| path.starts_with(part);
        if simple_path(errors, path, &at) && !is_under(".spec.") && !is_under(".status.") {
            errors.invalid(
                &at,
                path,
                "should be a json path under either .spec or .status",
            );
        }
    }
}

fn column(errors: &mut ErrorList, column: &CustomResourceColumnDefinition, at: &FieldPath) {
    if column.name.is_empty() {
        errors.required(&at.child("name"), "");
    }
    let kind_at = at.child("type");
    let detail = format!("must be one of {COLUMN_TYPES}");
    if column.type_.is_empty() {
        errors.required(&kind_at, detail);
    } else if !COLUMN_TYPES.split(',').any(|kind| kind == column.type_) {
        errors.invalid(&kind_at, column.type_.as_str(), detail);
    }
    if let Some(format) =
        non_empty(&column.format).filter(|format| !COLUMN_FORMATS.contains(format))
    {
        let detail = format!("must be one of {}", COLUMN_FORMATS.join(","));
        errors.invalid(&at.child("format"), format, detail);
    }
    let path_at = at.child("JSONPath");
    if column.json_path.is_empty() {
        errors.required(&path_at, "");
    } else {
        simple_path(errors, &column.json_path, &path_at);
    }
}

fn selectable(
    errors: &mut ErrorList,
    fields: &[SelectableField],
    schema: &Structural,
    at: &FieldPath,
) {
    let mut seen: Vec<&str> = Vec::new();
    for (index, field) in fields.iter().enumerate() {
        let path_at = at.index(index);
        let path_at = path_at.child("jsonPath");
        let path = field.json_path.as_str();
        if path.is_empty() {
            errors.required(&path_at, "");
            continue;
        }
        // `false` disallows the notation `['a.b']`.
        let node = match schema.field(path, false, &Path::root()) {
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

fn conversion(errors: &mut ErrorList, settings: &CustomResourceConversion, at: &FieldPath) {
    let strategy_at = at.child("strategy");
    match settings.strategy.as_str() {
        "Webhook" => {
            let webhook = settings.webhook.clone().unwrap_or_default();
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
    if settings.webhook.is_some() && settings.strategy == "None" {
        let detail = "should not be set when strategy is not set to Webhook";
        errors.forbidden(&at.child("webhookClientConfig"), detail);
    }
}
