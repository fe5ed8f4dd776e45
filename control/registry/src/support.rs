//! Finds the fields of a pod or a workload that Caravel does not honour yet. The API accepts them
//! with a warning, and `caravel doctor` lists them.
//!
//! The table `support.tsv` lists the fields, and `tests/tidy` checks it against the schema. A row
//! has a schema type, a verdict (such as `ignored` or `blocks`), the feature's name and the fields:
//!
//! ```text
//! core.v1.PodSpec    ignored    pod groups    schedulingGroup
//! ```
//!
//! This row applies to every PodSpec, whether that is in a Pod or in a workload's template.

use std::fmt;
use std::sync::LazyLock;

use caravel_api::ResourceType;
use caravel_schema::{Schema, TypeRef};
use k8s_openapi::api::core::v1::{PodSpec, Volume};
use serde_json::{Map, Value};

use crate::groups::core::pod::volume;
use crate::validation::error_list::FieldPath;

/// The maximum number of fields that are reported for one object.
const MAX_REPORTED_FIELDS: usize = 20;

/// A field that is set and not honoured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    pub path: String,
    /// The name of the missing feature, for the warning.
    pub feature: &'static str,
    /// Whether the pod stays Pending. Otherwise it runs without the field.
    pub blocks: bool,
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = match self.blocks {
            true => "nodes will not start the pod",
            false => "the field is ignored",
        };
        write!(
            f,
            "{}: Caravel does not support {}; {effect}",
            self.path, self.feature
        )
    }
}

/// One field from a row of `support.tsv` or `enforced_since.tsv`.
struct Rule {
    /// The schema type that has the field, such as `PodSpec`.
    parent_type: TypeRef<'static>,
    field: &'static str,
    /// The rule matches only values with this prefix. The table writes it as `field=prefix`. The
    /// prefix is empty if any value matches.
    value_prefix: &'static str,
    /// The row's third column. In `enforced_since.tsv`, it describes the field's new effect.
    feature: &'static str,
    blocks: bool,
}

impl Rule {
    /// Whether the rule is about a field of this type. The schema stores each type once, so
    /// comparing addresses is enough.
    fn applies_to(&self, ty: TypeRef<'_>) -> bool {
        std::ptr::eq(self.parent_type.shape(), ty.shape())
    }

    /// Whether an object with these members sets the field to a matching value.
    fn matches(&self, members: &Map<String, Value>) -> bool {
        let Some(value) = members.get(self.field) else {
            return false;
        };
        // An empty string counts as unset.
        if value == "" {
            return false;
        }
        // Compare with the JSON text, so that `true` works as a prefix too.
        let json = value.to_string();
        json.trim_start_matches('"').starts_with(self.value_prefix)
    }
}

/// Parses the rows of `table` whose second column is one of `categories`. That column holds a
/// verdict in `support.tsv`, and a release in `enforced_since.tsv`.
fn parse_rules(table: &'static str, categories: &[&str]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for line in table.lines() {
        let columns = Vec::from_iter(line.split('\t'));
        let [type_name, category, feature, fields] = columns[..] else {
            continue;
        };
        if !categories.contains(&category) {
            continue;
        }
        let parent_type = Schema::get().of(&format!("io.k8s.api.{type_name}"));
        for item in fields.split(' ') {
            let (field, value_prefix) = item.split_once('=').unwrap_or((item, ""));
            rules.push(Rule {
                parent_type,
                field,
                value_prefix,
                feature,
                blocks: category != "ignored",
            });
        }
    }
    rules
}

const SUPPORT: &str = include_str!("support.tsv");
/// The unsupported fields. Their verdict is `ignored` (the pod runs without the field), `blocks`
/// (no node starts the pod) or `fails` (the pod stops when it needs that volume).
static RULES: LazyLock<Vec<Rule>> =
    LazyLock::new(|| parse_rules(SUPPORT, &["ignored", "blocks", "fails"]));

/// The fields that were accepted without effect until a certain release began to enforce them.
/// They are listed in `enforced_since.tsv`, so that users can be warned before an upgrade.
pub struct NewlyEnforced(Vec<Rule>);

impl NewlyEnforced {
    /// Loads the fields that these releases, such as `0.3.0`, began to enforce.
    pub fn by(releases: &[&str]) -> Self {
        Self(parse_rules(include_str!("enforced_since.tsv"), releases))
    }

    /// The path of each such field in an object of this kind, and its new effect.
    pub fn in_object(
        &self,
        resource_type: &ResourceType,
        object: &Value,
    ) -> Vec<(String, &'static str)> {
        let Self(rules) = self;
        let found = find_matches(rules, resource_type, object);
        Vec::from_iter(found.into_iter().map(|field| (field.path, field.feature)))
    }
}

/// Returns the JSON pointer to the pod or pod template within an object of this kind.
pub fn pod_in(resource_type: &ResourceType) -> Option<&'static str> {
    match (resource_type.group.as_str(), resource_type.kind.as_str()) {
        ("", "Pod") => Some(""),
        ("", "PodTemplate") => Some("/template"),
        ("batch", "CronJob") => Some("/spec/jobTemplate/spec/template"),
        ("", "ReplicationController")
        | ("batch", "Job")
        | ("apps", "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet") => {
            Some("/spec/template")
        }
        _ => None,
    }
}

/// The unsupported fields of an object of this kind.
pub fn unsupported(resource_type: &ResourceType, object: &Value) -> Vec<Unsupported> {
    if pod_in(resource_type).is_none() {
        return Vec::new();
    }
    find_matches(&RULES, resource_type, object)
}

/// Whether [`unsupported`] would find nothing in this pod. This check works on the typed pod, and
/// saves converting it to JSON. It repeats some fields of `support.tsv` in code, so a test compares
/// the two.
pub fn is_supported(pod: &PodSpec) -> bool {
    let is_supported_volume = |volume: &Volume| {
        let mut projections = volume
            .projected
            .iter()
            .flat_map(|projected| projected.sources.iter().flatten());
        // A volume source is unsupported if a rule names it, such as `gitRepo`.
        let has_rule = |source: &str| RULES.iter().any(|rule| rule.field == source);
        projections.all(|projection| projection.pod_certificate.is_none())
            && !volume::sources(volume).any(has_rule)
    };
    pod.eviction_responders.is_none()
        && pod.scheduling_group.is_none()
        && pod.volumes.iter().flatten().all(is_supported_volume)
}

/// Returns the object's fields that match a rule, up to [`MAX_REPORTED_FIELDS`].
fn find_matches(rules: &[Rule], resource_type: &ResourceType, object: &Value) -> Vec<Unsupported> {
    let ty = crate::decoding::fields::types(resource_type);
    let mut found = Vec::new();
    walk(rules, object, ty, &FieldPath::Root, &mut found);
    found
}

/// Descends through `value` and its schema type `ty` together, and adds the fields that match a
/// rule to `found`. `at` is the field path of `value`.
fn walk(
    rules: &[Rule],
    value: &Value,
    ty: TypeRef<'_>,
    at: &FieldPath,
    found: &mut Vec<Unsupported>,
) {
    match value {
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                walk(rules, item, ty.item(), &at.index(index), found);
            }
        }
        Value::Object(members) => {
            for rule in rules {
                if rule.applies_to(ty) && rule.matches(members) && found.len() < MAX_REPORTED_FIELDS
                {
                    found.push(Unsupported {
                        path: at.child(rule.field).path().to_string(),
                        feature: rule.feature,
                        blocks: rule.blocks,
                    });
                }
            }
            for (name, member) in members {
                if matches!(name.as_str(), "metadata" | "status") {
                    continue;
                }
                if let Some(member_type) = ty.child(name) {
                    walk(rules, member, member_type, &at.child(name), found);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::Kind;
    use caravel_schema::tree::{Scalar, Shape};
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    /// A value of `ty` that sets the rule's field somewhere, if that type can contain it.
    fn value_that_sets(rule: &Rule, ty: TypeRef<'_>) -> Option<Value> {
        match ty.shape() {
            Shape::List { .. } => Some(json!([value_that_sets(rule, ty.item())?])),
            _ if rule.applies_to(ty) => {
                let value = match ty.child(rule.field)?.shape() {
                    Shape::Scalar(Scalar::Boolean) => json!(rule.value_prefix == "true"),
                    Shape::Scalar(Scalar::Number) => json!(1),
                    Shape::Scalar(_) => json!(rule.value_prefix),
                    Shape::List { .. } => json!([null]),
                    _ => json!({}),
                };
                Some(json!({rule.field: value}))
            }
            Shape::Struct { fields, .. } => fields.iter().find_map(|field| {
                Some(json!({&*field.name: value_that_sets(rule, ty.child(&field.name)?)?}))
            }),
            _ => None,
        }
    }

    #[test]
    fn is_supported_rejects_every_unsupported_field() {
        let passes = |spec: &Value| {
            let pod = crate::resource(Pod::resource_type())
                .from_value(json!({"spec": spec}))
                .unwrap();
            is_supported(pod.typed::<Pod>().unwrap().spec.as_ref().unwrap())
        };
        let ty = crate::types(Pod::resource_type()).child("spec").unwrap();
        let specs = Vec::from_iter(RULES.iter().filter_map(|rule| value_that_sets(rule, ty)));
        // Every rule is about a field of a pod, except the one for a Job's `scheduling`.
        assert_eq!(specs.len(), RULES.len() - 1);
        for spec in &specs {
            assert!(!passes(spec), "{spec}");
        }
        assert!(passes(
            &json!({"volumes": [{"projected": {"sources": [{"configMap": {}}]}}]})
        ));
    }

    #[test]
    fn every_newly_enforced_field_exists() {
        let table = include_str!("enforced_since.tsv");
        for line in table.lines().filter(|line| !line.starts_with('#')) {
            let release = line.split('\t').nth(1).unwrap();
            let rules = parse_rules(line, &[release]);
            assert!(!rules.is_empty(), "{line}");
            for rule in rules {
                assert!(
                    matches!(rule.parent_type.shape(), Shape::Struct { .. }),
                    "{line}"
                );
                assert!(rule.parent_type.child(rule.field).is_some(), "{line}");
            }
        }
    }

    #[test]
    fn the_api_and_the_nodes_agree_on_which_unsupported_fields_block_a_pod() {
        let mut tried = 0;
        for rule in parse_rules(SUPPORT, &["ignored", "blocks"]) {
            let Some(spec) = value_that_sets(
                &rule,
                crate::types(Pod::resource_type()).child("spec").unwrap(),
            ) else {
                continue;
            };
            let pod = crate::resource(Pod::resource_type())
                .from_value(json!({"spec": spec}))
                .unwrap();
            let found = unsupported(Pod::resource_type(), &pod.to_value());
            assert_eq!(
                Vec::from_iter(found.iter().map(|field| field.blocks)),
                [rule.blocks],
                "{spec}"
            );
            let by_node = caravel_pod::unsupported::of_pod(pod.typed().unwrap());
            assert_eq!(by_node.is_some(), rule.blocks, "{spec}");
            tried += 1;
        }
        // Every rule is about a field of a pod, except the one for a Job's `scheduling`.
        assert_eq!(
            tried,
            parse_rules(SUPPORT, &["ignored", "blocks"]).len() - 1
        );
    }
}
