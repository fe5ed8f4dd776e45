//! A CustomResourceDefinition as the catalog reads it: names, versions, and what is served of each. Schemas stay text until
//! somebody needs them.
//!
//! Follows `k8s.io/apiextensions-apiserver/pkg/apiserver` (`customresource_handler.go`, `customresource_discovery_controller.go`).

use std::any::Any;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::jsonpath::JsonPath;
use crate::key::{Revision, Uid};
use crate::kinds::{NameList, ResourceType, Scope, Storage, Subresource, Text};
use crate::printer;

/// Group and plural of definitions themselves.
pub const DEFINITIONS: (&str, &str) = ("apiextensions.k8s.io", "customresourcedefinitions");

/// One definition, read as far as is needed to know what exists.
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

/// The only one that counts here; others can be large.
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

/// `spec.names`, and what became of it in `status.acceptedNames`.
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

/// Where the replicas of a kind that can be scaled stand.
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
    /// From the stored object.
    pub fn read(json: &[u8]) -> Result<Definition, serde_json::Error> {
        serde_json::from_slice(json)
    }

    pub fn has(&self, condition: &str) -> bool {
        self.status
            .conditions
            .iter()
            .flatten()
            .any(|found| found.kind == condition && found.status == "True")
    }

    /// Is it on its way out? Its objects can be deleted then, not made.
    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some() || self.has("Terminating")
    }

    pub fn is_namespaced(&self) -> bool {
        self.spec.scope == "Namespaced"
    }

    /// The rows of the versions that are served, in the definition's order; none before its names are accepted.
    pub(crate) fn resource_types(self: &Arc<Self>, source: &Source) -> Vec<Arc<ResourceType>> {
        if !self.has("Established") || !self.has_own_objects() {
            return Vec::new();
        }
        let versions = self.spec.versions.iter().enumerate();
        versions
            .filter(|(_, version)| version.served)
            .map(|(at, _)| Arc::new(self.resource_type(at, source)))
            .collect()
    }

    /// False before its names are accepted, and for a CRD that stood in for a kind which is now built in: the objects under
    /// that name are the built-in kind's, and deleting the CRD must not delete them.
    fn has_own_objects(&self) -> bool {
        let (group, plural) = (&self.spec.group, &self.status.accepted_names.plural);
        let is_taken = |resource_type: &&ResourceType| {
            resource_type.group == **group && resource_type.plural == **plural
        };
        !plural.is_empty() && !crate::kinds::KINDS.iter().any(is_taken)
    }

    /// A row for objects that nobody is served any more; none if there never were any.
    pub(crate) fn hidden_type(self: &Arc<Self>, source: &Source) -> Option<ResourceType> {
        let at = self
            .spec
            .versions
            .iter()
            .position(|version| version.storage)?;
        self.has_own_objects()
            .then(|| self.resource_type(at, source))
    }

    fn resource_type(self: &Arc<Self>, at: usize, source: &Source) -> ResourceType {
        let (names, version) = (&self.status.accepted_names, &self.spec.versions[at]);
        let words = |words: &Option<Vec<String>>| NameList::Made(words.clone().unwrap_or_default());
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
            short_names: words(&names.short_names),
            categories: words(&names.categories),
            scope: if self.is_namespaced() {
                Scope::Namespaced
            } else {
                Scope::Cluster
            },
            verbs: VERBS,
            subresources: match (has_status, has_scale) {
                (false, false) => &[],
                (true, false) => &PARTS[..1],
                (false, true) => &PARTS[1..],
                (true, true) => &PARTS,
            },
            storage: Storage {
                group: text(&self.spec.group),
                plural: text(&self.spec.names.plural),
            },
            definition: Text::from(schema_name(&self.spec.group, &version.name, &names.kind)),
            conversion: None,
            made: Some(Box::new(CustomResourceInfo {
                definition: self.clone(),
                version: at,
                source: source.clone(),
                columns: columns(version),
                rules: OnceLock::new(),
            })),
        }
    }
}

/// In upstream's order, which is what `kubectl api-resources -o wide` prints.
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
/// Of a kind whose definition is on its way out.
const VERBS_AT_THE_END: &[&str] = &["delete", "deletecollection", "get", "list", "watch"];
/// Of a kind that has moved to another group. Its collection is still served, but a tool that lists all that it discovers would
/// find each object twice.
const SINGLE_OBJECT_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];

const PARTS: [Subresource; 2] = [
    Subresource {
        name: "status",
        verbs: &["get", "patch", "update"],
        kind: None,
    },
    Subresource {
        name: "scale",
        verbs: &["get", "patch", "update"],
        kind: Some(("autoscaling", "v1", "Scale")),
    },
];

/// `com.example.stable.v1.CronTab`, as upstream names it in OpenAPI documents.
pub fn schema_name(group: &str, version: &str, kind: &str) -> String {
    let mut parts: Vec<&str> = group.split('.').rev().collect();
    parts.extend([version, kind]);
    parts.join(".")
}

/// Where a definition was read.
#[derive(Clone, Debug, PartialEq)]
pub struct Source {
    /// The stored object.
    pub json: Bytes,
    pub revision: Revision,
    /// Objects that are newer were written under this very specification.
    pub since: Revision,
}

/// The additional data of a resource type that a CRD defines.
pub struct CustomResourceInfo {
    pub definition: Arc<Definition>,
    /// Which of the definition's versions the row is.
    pub version: usize,
    pub source: Source,
    columns: Vec<(Value, JsonPath)>,
    /// What others worked out of the schema, when they first needed it.
    rules: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl fmt::Debug for CustomResourceInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Made({} {})",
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

    /// What is worked out of the schema: made at the first call, kept as long as the row. `T` is always the same.
    pub fn rules<T: Send + Sync + 'static>(&self, make: impl FnOnce() -> T) -> Option<&T> {
        self.rules.get_or_init(|| Box::new(make())).downcast_ref()
    }

    /// What users of a deprecated version are told.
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

    /// As `columnDefinitions` has them.
    pub(crate) fn columns(&self) -> Vec<Value> {
        let own = self.columns.iter().map(|(column, _)| column.clone());
        std::iter::once(printer::NAME.definition())
            .chain(own)
            .collect()
    }

    pub(crate) fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let own = self.columns.iter().map(|(column, path)| {
            let kind = column["type"].as_str().unwrap_or_default();
            path.first(object)
                .map_or(Value::Null, |value| cell(kind, value, now))
        });
        std::iter::once(printer::name(object)).chain(own).collect()
    }
}

impl ResourceType {
    /// The verbs that discovery shows.
    pub fn shown_verbs(&self) -> &'static [&'static str] {
        match &self.made {
            Some(made) if made.definition.is_terminating() => VERBS_AT_THE_END,
            None if self.group == "extensions" => SINGLE_OBJECT_VERBS,
            _ => self.verbs,
        }
    }

    /// Is an object that was written at this revision stored just as this row shows it?
    pub fn shows_as_it_lies(&self, written: Revision) -> bool {
        self.is_storage_version()
            && self
                .made
                .as_ref()
                .is_none_or(|made| written > made.source.since)
    }

    /// `CronTabList`
    pub fn list_kind(&self) -> String {
        match &self.made {
            Some(made) => made.definition.status.accepted_names.list_kind.clone(),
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
    // From a path that cannot be read on, upstream prints only the columns before it.
    let read = columns
        .iter()
        .map_while(|column| Some((column, JsonPath::parse(&column.json_path).ok()?)));
    read.map(|(column, path)| {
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
            let whole = number.as_f64().map(|number| number as i64);
            number.as_i64().or(whole).into()
        }
        ("number", Value::Number(number)) => number.as_f64().into(),
        ("date", Value::String(text)) => match text.parse() {
            Ok(at) => crate::time::since(at, now).into(),
            Err(_) => "<invalid>".into(),
        },
        _ => Value::Null,
    }
}

/// How a version stands to others: `v2` > `v1` > `v1beta1` > `v1alpha1` > anything else, as upstream compares them.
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
    let (stage, minor) = if rest.is_empty() {
        return (3, major, 0, std::cmp::Reverse(String::new()));
    } else if let Some(minor) = rest.strip_prefix("beta") {
        (2, minor)
    } else if let Some(minor) = rest.strip_prefix("alpha") {
        (1, minor)
    } else {
        return other();
    };
    match minor.parse() {
        Ok(minor) => (stage, major, minor, std::cmp::Reverse(String::new())),
        Err(_) => other(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_have_an_order() {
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
