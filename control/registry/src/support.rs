//! Finds the fields of a pod or a workload that Caravel does not honour yet. The API accepts them
//! with a warning, and `caravel doctor` lists them.
//!
//! `support.tsv` gives every field a *verdict*. Three verdicts mean that the field is unsupported:
//! `ignored` (the pod runs without it), `blocks` (no node starts the pod) and `fails` (the pod
//! stops when it needs that volume). `tests/tidy` checks the table against the schema.

use std::fmt;
use std::sync::LazyLock;

use caravel_api::ResourceType;
use caravel_schema::{Schema, TypeRef};
use k8s_openapi::api::core::v1::{PodSpec, Volume};
use serde_json::Value;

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
    of: TypeRef<'static>,
    field: &'static str,
    /// The rule matches only values with this prefix. The table writes it as `field=prefix`.
    value: &'static str,
    feature: &'static str,
    blocks: bool,
}

/// Parses the rows of `table` whose second column is one of `verdicts`. In `enforced_since.tsv`,
/// that column holds a release instead of a verdict, and `feature` is the field's new effect.
fn rules(table: &'static str, verdicts: &[&str]) -> Vec<Rule> {
    let mut all = Vec::new();
    for line in table.lines() {
        if let [name, verdict, feature, fields] = line.split('\t').collect::<Vec<_>>()[..]
            && verdicts.contains(&verdict)
        {
            let of = Schema::get().of(&format!("io.k8s.api.{name}"));
            for field in fields.split(' ') {
                let (field, value) = field.split_once('=').unwrap_or((field, ""));
                let blocks = verdict != "ignored";
                all.push(Rule {
                    of,
                    field,
                    value,
                    feature,
                    blocks,
                });
            }
        }
    }
    all
}

const SUPPORT: &str = include_str!("support.tsv");
static RULES: LazyLock<Vec<Rule>> =
    LazyLock::new(|| rules(SUPPORT, &["ignored", "blocks", "fails"]));

/// The fields that were accepted without effect until a certain release began to enforce them.
/// They are listed in `enforced_since.tsv`, so that users can be warned before an upgrade.
pub struct NewlyEnforced(Vec<Rule>);

impl NewlyEnforced {
    /// Loads the fields that these releases, such as `0.3.0`, began to enforce.
    pub fn by(releases: &[&str]) -> Self {
        Self(rules(include_str!("enforced_since.tsv"), releases))
    }

    /// The path of each such field in an object of this kind, and its new effect.
    pub fn in_object(
        &self,
        resource_type: &ResourceType,
        object: &Value,
    ) -> Vec<(String, &'static str)> {
        let mut found = UnsupportedFields(Vec::new());
        walk(
            &self.0,
            object,
            crate::decoding::fields::types(resource_type),
            &FieldPath::Root,
            &mut found,
        );
        Vec::from_iter(found.0.into_iter().map(|field| (field.path, field.feature)))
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
    let mut found = UnsupportedFields(Vec::new());
    if pod_in(resource_type).is_some() {
        walk(
            &RULES,
            object,
            crate::decoding::fields::types(resource_type),
            &FieldPath::Root,
            &mut found,
        );
    }
    found.0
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
        projections.all(|source| source.pod_certificate.is_none())
            && volume::sources(volume).all(|source| RULES.iter().all(|rule| rule.field != source))
    };
    pod.eviction_responders.is_none()
        && pod.scheduling_group.is_none()
        && pod.volumes.iter().flatten().all(is_supported_volume)
}

struct UnsupportedFields(Vec<Unsupported>);

impl UnsupportedFields {
    fn add(&mut self, at: &FieldPath, feature: &'static str, blocks: bool) {
        if self.0.len() < MAX_REPORTED_FIELDS {
            let path = at.path().to_string();
            self.0.push(Unsupported {
                path,
                feature,
                blocks,
            });
        }
    }
}

/// Adds the fields in `value` that match a rule to `found`. `of` is the schema type of `value`, and
/// `at` is its field path.
fn walk(
    rules: &[Rule],
    value: &Value,
    of: TypeRef<'_>,
    at: &FieldPath,
    found: &mut UnsupportedFields,
) {
    match value {
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                walk(rules, item, of.item(), &at.index(index), found);
            }
        }
        Value::Object(members) => {
            for rule in rules
                .iter()
                .filter(|rule| std::ptr::eq(rule.of.shape(), of.shape()))
            {
                if members.get(rule.field).is_some_and(|given| {
                    given != ""
                        && given
                            .to_string()
                            .trim_start_matches('"')
                            .starts_with(rule.value)
                }) {
                    found.add(&at.child(rule.field), rule.feature, rule.blocks);
                }
            }
            for (name, member) in members
                .iter()
                .filter(|(name, _)| !matches!(name.as_str(), "metadata" | "status"))
            {
                if let Some(of) = of.child(name) {
                    walk(rules, member, of, &at.child(name), found);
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
            shape if std::ptr::eq(shape, rule.of.shape()) => {
                let value = match ty.child(rule.field)?.shape() {
                    Shape::Scalar(Scalar::Boolean) => json!(rule.value == "true"),
                    Shape::Scalar(Scalar::Number) => json!(1),
                    Shape::Scalar(_) => json!(rule.value),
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
        let mut specs = Vec::from_iter(RULES.iter().filter_map(|rule| value_that_sets(rule, ty)));
        // Every rule is about a field of a pod, except the one for a Job's `scheduling`.
        assert_eq!(specs.len(), RULES.len() - 1);
        specs.retain(passes);
        assert!(specs.is_empty(), "{specs:?}");
        assert!(passes(
            &json!({"volumes": [{"projected": {"sources": [{"configMap": {}}]}}]})
        ));
    }

    #[test]
    fn every_newly_enforced_field_exists() {
        let table = include_str!("enforced_since.tsv");
        for line in table.lines().filter(|line| !line.starts_with('#')) {
            let rules = rules(line, &[line.split('\t').nth(1).unwrap()]);
            assert!(!rules.is_empty(), "{line}");
            for rule in rules {
                assert!(matches!(rule.of.shape(), Shape::Struct { .. }), "{line}");
                assert!(rule.of.child(rule.field).is_some(), "{line}");
            }
        }
    }

    #[test]
    fn the_api_and_the_nodes_agree_on_which_unsupported_fields_block_a_pod() {
        let mut tried = 0;
        for rule in rules(SUPPORT, &["ignored", "blocks"]) {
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
        assert_eq!(tried, rules(SUPPORT, &["ignored", "blocks"]).len() - 1);
    }
}
