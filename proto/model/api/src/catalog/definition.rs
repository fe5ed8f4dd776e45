//! The part of a CustomResourceDefinition (CRD) that is needed to list its kind in the catalog of
//! served resource types: names, versions, subresources and printer columns. Schemas stay unparsed
//! until they are first used.
//!
//! Follows `k8s.io/apiextensions-apiserver/pkg/apiserver` (`customresource_handler.go`, `customresource_discovery_controller.go`).

use std::any::Any;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::kinds::{NameList, ResourceType, Scope, Storage, Subresource, Text};
use crate::metadata::key::{Revision, Uid};
use crate::table::printer;
use crate::values::jsonpath::JsonPath;

/// The group and plural of CRDs themselves.
pub const DEFINITIONS: (&str, &str) = ("apiextensions.k8s.io", "customresourcedefinitions");

/// A CRD without its schemas.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Definition {
    pub metadata: Metadata,
    pub spec: Spec,
    #[serde(default)]
    pub status: Status,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Metadata {
    pub name: String,
    pub uid: Uid,
    pub generation: i64,
    pub deletion_timestamp: Option<Timestamp>,
    pub finalizers: Option<Vec<String>>,
    pub annotations: Option<Annotations>,
}

/// Only the approval annotation is parsed, because the others can be large.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Annotations {
    #[serde(rename = "api-approved.kubernetes.io")]
    pub approved: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Spec {
    pub group: String,
    pub scope: String,
    pub names: Names,
    pub versions: Vec<Version>,
    pub preserve_unknown_fields: Option<bool>,
}

/// The shape of `spec.names` and `status.acceptedNames`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, serde::Serialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Names {
    pub plural: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub singular: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub short_names: Option<Vec<String>>,
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub list_kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub categories: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Version {
    pub name: String,
    pub served: bool,
    pub storage: bool,
    pub deprecated: Option<bool>,
    pub deprecation_warning: Option<String>,
    pub subresources: Option<Subresources>,
    pub additional_printer_columns: Option<Vec<PrinterColumn>>,
    pub selectable_fields: Option<Vec<SelectableField>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Subresources {
    pub status: Option<Value>,
    pub scale: Option<Scale>,
}

/// The JSON paths behind the `scale` subresource.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Scale {
    pub spec_replicas_path: String,
    pub status_replicas_path: String,
    pub label_selector_path: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PrinterColumn {
    pub name: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub format: Option<String>,
    pub description: Option<String>,
    pub priority: Option<i32>,
    pub json_path: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SelectableField {
    pub json_path: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    pub accepted_names: Names,
    pub conditions: Option<Vec<Condition>>,
    pub stored_versions: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: Option<String>,
    pub message: Option<String>,
}

impl Definition {
    /// Parses a stored CRD.
    pub fn read(json: &[u8]) -> Result<Definition, serde_json::Error> {
        serde_json::from_slice(json)
    }

    /// Whether the condition of this type is `True`.
    pub fn has(&self, condition: &str) -> bool {
        self.status
            .conditions
            .iter()
            .flatten()
            .any(|found| found.kind == condition && found.status == "True")
    }

    /// Whether the CRD is being deleted. Its objects can then be deleted but not created.
    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some() || self.has("Terminating")
    }

    pub fn is_namespaced(&self) -> bool {
        self.spec.scope == "Namespaced"
    }

    /// A resource type for each served version, in the CRD's order. Empty until the CRD is
    /// established.
    pub(crate) fn resource_types(self: &Arc<Self>, source: &Source) -> Vec<Arc<ResourceType>> {
        if !self.has("Established") || !self.has_own_objects() {
            return Vec::new();
        }
        let versions = self.spec.versions.iter().enumerate();
        versions
            .filter(|(_, version)| version.served)
            .map(|(index, _)| Arc::new(self.resource_type(index, source)))
            .collect()
    }

    /// Whether the objects that are stored under this CRD's group and plural belong to the CRD.
    ///
    /// This is false until the CRD's names are accepted. It is also false if a built-in kind has
    /// the same group and plural, as when the CRD was installed before Caravel served that kind.
    /// Deleting such a CRD must not delete the built-in kind's objects.
    fn has_own_objects(&self) -> bool {
        let (group, plural) = (&self.spec.group, &self.status.accepted_names.plural);
        let is_taken = |resource_type: &&ResourceType| {
            resource_type.group == **group && resource_type.plural == **plural
        };
        !plural.is_empty() && !crate::kinds::KINDS.iter().any(is_taken)
    }

    /// The type of the storage version, for accessing objects when no version is served. `None` if
    /// the CRD cannot have objects of its own.
    pub(crate) fn storage_version_type(self: &Arc<Self>, source: &Source) -> Option<ResourceType> {
        let index = self
            .spec
            .versions
            .iter()
            .position(|version| version.storage)?;
        self.has_own_objects()
            .then(|| self.resource_type(index, source))
    }

    fn resource_type(self: &Arc<Self>, version_index: usize, source: &Source) -> ResourceType {
        let (names, version) = (
            &self.status.accepted_names,
            &self.spec.versions[version_index],
        );
        let name_list =
            |list: &Option<Vec<String>>| NameList::Custom(list.clone().unwrap_or_default());
        let text = |text: &str| Text::from(text.to_owned());
        let has_status = version
            .subresources
            .as_ref()
            .is_some_and(|parts| parts.status.is_some());
        let has_scale = version
            .subresources
            .as_ref()
            .is_some_and(|parts| parts.scale.is_some());
        ResourceType {
            group: text(&self.spec.group),
            version: text(&version.name),
            kind: text(&names.kind),
            plural: text(&names.plural),
            singular: text(&names.singular),
            short_names: name_list(&names.short_names),
            categories: name_list(&names.categories),
            scope: if self.is_namespaced() {
                Scope::Namespaced
            } else {
                Scope::Cluster
            },
            verbs: VERBS,
            subresources: match (has_status, has_scale) {
                (false, false) => &[],
                (true, false) => &[STATUS_SUBRESOURCE],
                (false, true) => &[SCALE_SUBRESOURCE],
                (true, true) => &[STATUS_SUBRESOURCE, SCALE_SUBRESOURCE],
            },
            storage: Storage {
                group: text(&self.spec.group),
                plural: text(&self.spec.names.plural),
            },
            definition: Text::from(schema_name(&self.spec.group, &version.name, &names.kind)),
            conversion: None,
            custom: Some(Box::new(CustomResourceInfo {
                definition: self.clone(),
                version: version_index,
                source: source.clone(),
                columns: columns(version),
                rules: OnceLock::new(),
            })),
        }
    }
}

/// The verbs of a custom resource, in the order in which `kubectl api-resources -o wide` prints
/// them for Kubernetes.
const VERBS: &[&str] = &[
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "create",
    "update",
    "watch",
];
/// The verbs in discovery while the CRD is being deleted.
const TERMINATING_VERBS: &[&str] = &["delete", "deletecollection", "get", "list", "watch"];
/// The verbs that discovery shows for the old `extensions` group, whose kinds are also served in
/// newer groups. `list` and `watch` work but are not shown. Otherwise a tool that lists every
/// discovered resource would find each object twice.
const SINGLE_OBJECT_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];

const STATUS_SUBRESOURCE: Subresource = Subresource {
    name: "status",
    verbs: &["get", "patch", "update"],
    kind: None,
};
const SCALE_SUBRESOURCE: Subresource = Subresource {
    name: "scale",
    verbs: &["get", "patch", "update"],
    kind: Some(("autoscaling", "v1", "Scale")),
};

/// The name of a custom resource's schema in OpenAPI documents, such as
/// `com.example.stable.v1.CronTab`.
pub fn schema_name(group: &str, version: &str, kind: &str) -> String {
    let mut parts: Vec<&str> = group.split('.').rev().collect();
    parts.extend([version, kind]);
    parts.join(".")
}

/// The stored CRD that a resource type was built from.
#[derive(Clone, Debug, PartialEq)]
pub struct Source {
    /// The stored object.
    pub json: Bytes,
    pub revision: Revision,
    /// The revision at which the CRD's current generation was first seen. Objects with a later
    /// revision were written under the current spec.
    pub since: Revision,
}

/// The additional data of a resource type that a CRD defines.
pub struct CustomResourceInfo {
    pub definition: Arc<Definition>,
    /// The index of this type's version in the CRD's `spec.versions`.
    pub version: usize,
    pub source: Source,
    /// Each printer column's entry in `columnDefinitions`, and the JSONPath of its value.
    columns: Vec<(Value, JsonPath)>,
    /// Caches the compiled schema. Its type is erased because another crate defines it.
    rules: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl fmt::Debug for CustomResourceInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "CustomResourceInfo({} {})",
            self.definition.metadata.name,
            self.version().name
        )
    }
}

impl CustomResourceInfo {
    pub fn version(&self) -> &Version {
        &self.definition.spec.versions[self.version]
    }

    /// The version in which objects are stored now.
    pub fn storage_version(&self) -> &str {
        let versions = &self.definition.spec.versions;
        versions
            .iter()
            .find(|version| version.storage)
            .map_or("", |version| &version.name)
    }

    pub fn scale(&self) -> Option<&Scale> {
        self.version().subresources.as_ref()?.scale.as_ref()
    }

    /// The compiled schema, which `make` builds on the first call. Every caller must use the same
    /// `T`; any other type gives `None`.
    pub fn rules<T: Send + Sync + 'static>(&self, make: impl FnOnce() -> T) -> Option<&T> {
        self.rules.get_or_init(|| Box::new(make())).downcast_ref()
    }

    /// The warning for clients of a deprecated version.
    pub fn warning(&self) -> Option<String> {
        let version = self.version();
        if version.deprecated != Some(true) {
            return None;
        }
        if let Some(text) = &version.deprecation_warning {
            return Some(text.clone());
        }
        let spec = &self.definition.spec;
        let (group, kind) = (&spec.group, &spec.names.kind);
        let newer = spec
            .versions
            .iter()
            .filter(|other| other.served && other.deprecated != Some(true))
            .filter(|other| priority(&other.name) > priority(&version.name))
            .max_by_key(|other| priority(&other.name));
        let mut text = format!("{group}/{} {kind} is deprecated", version.name);
        if let Some(newer) = newer {
            text.push_str(&format!("; use {group}/{} {kind}", newer.name));
        }
        Some(text)
    }

    /// The `columnDefinitions` of a Table.
    pub(crate) fn columns(&self) -> Vec<Value> {
        let additional = self.columns.iter().map(|(column, _)| column.clone());
        std::iter::once(printer::NAME.definition())
            .chain(additional)
            .collect()
    }

    pub(crate) fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let additional = self.columns.iter().map(|(column, path)| {
            let kind = column["type"].as_str().unwrap_or_default();
            path.first(object)
                .map_or(Value::Null, |value| cell(kind, value, now))
        });
        std::iter::once(printer::name(object))
            .chain(additional)
            .collect()
    }
}

impl ResourceType {
    /// The verbs that discovery shows.
    pub fn shown_verbs(&self) -> &'static [&'static str] {
        match &self.custom {
            Some(custom) if custom.definition.is_terminating() => TERMINATING_VERBS,
            None if self.group == "extensions" => SINGLE_OBJECT_VERBS,
            _ => self.verbs,
        }
    }

    /// Whether an object that was stored at the revision `written` can be served without conversion
    /// or defaulting. This type must be the storage version. For a custom resource, the CRD's spec
    /// must also be unchanged since the write.
    pub fn can_serve_as_stored(&self, written: Revision) -> bool {
        self.is_storage_version()
            && self
                .custom
                .as_ref()
                .is_none_or(|custom| written > custom.source.since)
    }

    /// The kind of a list of these objects, such as `CronTabList`.
    pub fn list_kind(&self) -> String {
        match &self.custom {
            Some(custom) => custom.definition.status.accepted_names.list_kind.clone(),
            None => format!("{}List", self.kind),
        }
    }
}

fn columns(version: &Version) -> Vec<(Value, JsonPath)> {
    let given = version
        .additional_printer_columns
        .as_deref()
        .unwrap_or_default();
    let age = [PrinterColumn {
        name: "Age".to_owned(),
        kind: "date".to_owned(),
        description: Some(printer::AGE.description.to_owned()),
        json_path: ".metadata.creationTimestamp".to_owned(),
        ..PrinterColumn::default()
    }];
    let columns = if given.is_empty() { &age } else { given };
    // Like upstream, drop the first column with an invalid path and all that follow it.
    let parsed = columns
        .iter()
        .map_while(|column| Some((column, JsonPath::parse(&column.json_path).ok()?)));
    parsed.map(|(column, path)| {
        let description = column
            .description
            .clone()
            .filter(|text| !text.is_empty())
            .unwrap_or_else(|| {
                format!(
                    "Custom resource definition column (in JSONPath format): {}",
                    column.json_path
                )
            });
        let definition = json!({
            "name": column.name, "type": column.kind, "format": column.format.as_deref().unwrap_or_default(),
            "description": description, "priority": column.priority.unwrap_or(0),
        });
        (definition, path)
    })
    .collect()
}

fn cell(kind: &str, value: &Value, now: Timestamp) -> Value {
    match (kind, value) {
        ("string", Value::String(_)) | ("boolean", Value::Bool(_)) => value.clone(),
        ("string", Value::Null) => Value::Null,
        ("string", other) => other.to_string().into(),
        ("integer", Value::Number(number)) => {
            #[allow(clippy::cast_possible_truncation)]
            let truncated = number.as_f64().map(|number| number as i64);
            number.as_i64().or(truncated).into()
        }
        ("number", Value::Number(number)) => number.as_f64().into(),
        ("date", Value::String(text)) => match text.parse() {
            Ok(at) => crate::values::time::since(at, now).into(),
            Err(_) => "<invalid>".into(),
        },
        _ => Value::Null,
    }
}

/// A sort key in Kubernetes' order of versions: `v2` > `v1` > `v1beta1` > `v1alpha1` > any other
/// name. It consists of the stability (3 for GA, 2 for beta, 1 for alpha), the major number, the
/// minor number and a name. Any other version has stability 0, and is ordered by that name.
pub fn priority(version: &str) -> (u8, u64, u64, std::cmp::Reverse<String>) {
    let other = || (0, 0, 0, std::cmp::Reverse(version.to_owned()));
    let Some(rest) = version.strip_prefix('v') else {
        return other();
    };
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    let (major, rest) = rest.split_at(digits(rest));
    let Ok(major) = major.parse() else {
        return other();
    };
    let (stability, minor) = if rest.is_empty() {
        return (3, major, 0, std::cmp::Reverse(String::new()));
    } else if let Some(minor) = rest.strip_prefix("beta") {
        (2, minor)
    } else if let Some(minor) = rest.strip_prefix("alpha") {
        (1, minor)
    } else {
        return other();
    };
    match minor.parse() {
        Ok(minor) => (stability, major, minor, std::cmp::Reverse(String::new())),
        Err(_) => other(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ordered_as_in_kubernetes() {
        let mut versions = [
            "v1alpha1",
            "foo1",
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v10beta3",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "foo10",
        ];
        versions.sort_by_key(|version| std::cmp::Reverse(priority(version)));
        assert_eq!(
            versions,
            [
                "v10",
                "v2",
                "v1",
                "v11beta2",
                "v10beta3",
                "v3beta1",
                "v12alpha1",
                "v11alpha2",
                "v1alpha1",
                "foo1",
                "foo10"
            ]
        );
    }
}
