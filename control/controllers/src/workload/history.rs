//! A Deployment's revision history: finds or builds its new ReplicaSet, maintains the revision
//! annotations, and selects the old ReplicaSets to delete.
//!
//! The *new* ReplicaSet is the one with the Deployment's current template. It is found by comparing
//! templates. The template's hash is used only for names and labels. Follows
//! `pkg/controller/deployment/util/deployment_util.go`.

use std::collections::BTreeMap;

use caravel_api::{ObjectMetaExt, generate};
use caravel_registry::apps::template;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

use crate::names;
pub use crate::query::annotations::{DESIRED_REPLICAS, MAX_REPLICAS, REVISION};
use crate::workload::adoption;

pub const HISTORY: &str = "deployment.kubernetes.io/revision-history";
pub const HASH: &str = "pod-template-hash";
/// The annotations that are not copied from a Deployment to its ReplicaSet.
const NOT_COPIED: [&str; 7] = [
    caravel_registry::AUTOSCALED_TO_ZERO,
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];
/// The longest list of past revisions, in characters.
const MAX_HISTORY_CHARS: usize = 2000;

pub fn annotation<'a>(metadata: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

/// The value of the annotation `name`, if it is a number that is not negative.
pub fn annotation_number(set: &ReplicaSet, name: &str) -> Option<i32> {
    let number = annotation(&set.metadata, name)?.parse().ok();
    number.filter(|number| *number >= 0)
}

pub fn revision(set: &ReplicaSet) -> i64 {
    annotation(&set.metadata, REVISION)
        .and_then(|revision| revision.parse().ok())
        .unwrap_or(0)
}

pub fn created(set: &ReplicaSet) -> Timestamp {
    set.metadata
        .creation_timestamp
        .as_ref()
        .map_or(Timestamp::MAX, |created| created.0)
}

/// Whether two templates are semantically equal, apart from the hash label.
pub fn same_template(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    comparable_metadata(one) == comparable_metadata(other) && template::same_spec(one, other)
}

/// Returns a template's metadata for comparison: without the hash label, empty maps or creation
/// timestamp.
fn comparable_metadata(template: &PodTemplateSpec) -> ObjectMeta {
    let mut metadata = template.metadata.clone().unwrap_or_default();
    if let Some(labels) = &mut metadata.labels {
        labels.remove(HASH);
    }
    metadata.labels = metadata.labels.filter(|labels| !labels.is_empty());
    metadata.annotations = metadata
        .annotations
        .filter(|annotations| !annotations.is_empty());
    metadata.creation_timestamp = None;
    // Releases up to 0.5.0 stored `generation: 0` in a template, and later ones omit it. The two
    // must compare as equal.
    metadata.generation.take_if(|generation| *generation == 0);
    metadata
}

/// Ranks a ReplicaSet as a candidate for being the Deployment's new ReplicaSet. The lowest rank
/// wins. `None` means that the ReplicaSet's template differs from the Deployment's.
///
/// An identical template ranks before an equivalent one, such as `1024Mi` for `1Gi`. Releases up to
/// 0.5.0 created a ReplicaSet for each spelling, and an upgrade must not roll back to an older one.
/// Ties go to the oldest ReplicaSet.
pub fn rank(set: &ReplicaSet, deployment: &Deployment) -> Option<(bool, Timestamp)> {
    let (own, wanted) = (set.spec.template.as_ref()?, &deployment.spec.template);
    same_template(own, wanted).then(|| (own.spec != wanted.spec, created(set)))
}

/// Hashes the template and the collision count, for the name of a new ReplicaSet.
pub fn template_hash(template: &PodTemplateSpec, collisions: i32) -> String {
    let collision_bytes = collisions.to_le_bytes();
    let suffix: &[u8] = if collisions > 0 {
        &collision_bytes
    } else {
        &[]
    };
    let bytes = caravel_codec::to_vec(template)
        .into_iter()
        .chain(suffix.iter().copied());
    // FNV-1a, 32 bits.
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    generate::safe_encode(&hash.to_string())
}

/// Builds a ReplicaSet for the Deployment's current template.
pub fn new_set(deployment: &Deployment, replicas: i32) -> ReplicaSet {
    let collisions = deployment
        .status
        .as_ref()
        .and_then(|status| status.collision_count)
        .unwrap_or(0);
    let mut template = deployment.spec.template.clone();
    let hash = template_hash(&template, collisions);
    let labels = template
        .metadata
        .get_or_insert_default()
        .labels
        .get_or_insert_default();
    labels.insert(HASH.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut selector: LabelSelector = deployment.spec.selector.clone();
    selector
        .match_labels
        .get_or_insert_default()
        .insert(HASH.to_owned(), hash.clone());
    let base = names::prefix(deployment.metadata.name(), names::MAX_NAME - 1 - hash.len());
    let mut set = ReplicaSet {
        metadata: ObjectMeta {
            name: Some(format!("{base}-{hash}")),
            namespace: deployment.metadata.namespace.clone(),
            labels: Some(labels),
            owner_references: Some(vec![adoption::controller_reference(deployment)]),
            ..ObjectMeta::default()
        },
        ..ReplicaSet::default()
    };
    set.spec.replicas = Some(replicas);
    set.spec.min_ready_seconds = deployment.spec.min_ready_seconds;
    set.spec.selector = selector;
    set.spec.template = Some(template);
    set
}

/// Copies the Deployment's annotations, such as the change cause, to the new ReplicaSet, and raises
/// the ReplicaSet's revision to `revision`. The previous revision is appended to the annotation
/// `HISTORY`. Returns whether anything changed.
pub fn annotate(set: &mut ReplicaSet, deployment: &Deployment, revision: i64) -> bool {
    let mut changed = false;
    let annotations = set.metadata.annotations.get_or_insert_default();
    for (name, value) in deployment.metadata.annotations.iter().flatten() {
        if !NOT_COPIED.contains(&name.as_str()) && annotations.get(name) != Some(value) {
            annotations.insert(name.clone(), value.clone());
            changed = true;
        }
    }
    let old = annotations.get(REVISION).cloned();
    if old.as_deref().and_then(|old| old.parse().ok()).unwrap_or(0) < revision {
        annotations.insert(REVISION.to_owned(), revision.to_string());
        if let Some(old) = old {
            append_to_history(annotations, old);
        }
        changed = true;
    }
    changed
}

/// Appends a revision, and drops the oldest revisions if the list exceeds `MAX_HISTORY_CHARS`.
fn append_to_history(annotations: &mut BTreeMap<String, String>, revision: String) {
    let past = annotations.get(HISTORY).cloned().unwrap_or_default();
    let mut all: Vec<&str> = past.split(',').filter(|past| !past.is_empty()).collect();
    all.push(&revision);
    // Count the newest revisions that fit. Each has a comma, except for one.
    let (mut fitting, mut length_with_commas) = (0_usize, 0);
    for entry in all.iter().rev() {
        length_with_commas += entry.len() + 1;
        if length_with_commas > MAX_HISTORY_CHARS + 1 {
            break;
        }
        fitting += 1;
    }
    all.drain(..all.len() - fitting.max(1));
    annotations.insert(HISTORY.to_owned(), all.join(","));
}

/// Records the Deployment's desired and maximum replicas on a ReplicaSet, for proportional scaling.
/// Returns whether the annotations changed.
pub fn annotate_replicas(set: &mut ReplicaSet, desired: i32, max: i32) -> bool {
    let annotations = set.metadata.annotations.get_or_insert_default();
    let (desired, max) = (desired.to_string(), max.to_string());
    if annotations.get(DESIRED_REPLICAS) == Some(&desired)
        && annotations.get(MAX_REPLICAS) == Some(&max)
    {
        return false;
    }
    annotations.insert(DESIRED_REPLICAS.to_owned(), desired);
    annotations.insert(MAX_REPLICAS.to_owned(), max);
    true
}

/// Returns the old ReplicaSets to delete: those beyond `revisionHistoryLimit` that have no pods
/// left, oldest revision first.
pub fn expired<'a>(
    deployment: &Deployment,
    old: impl Iterator<Item = &'a ReplicaSet>,
) -> Vec<&'a ReplicaSet> {
    let mut old: Vec<&ReplicaSet> = old
        .filter(|set| set.metadata.deletion_timestamp.is_none())
        .collect();
    let limit = usize::try_from(deployment.spec.revision_history_limit.unwrap_or(10)).unwrap_or(0);
    let surplus = old.len().saturating_sub(limit);
    old.sort_by_key(|set| revision(set));
    old.truncate(surplus);
    old.retain(|set| {
        let status = set.status.clone().unwrap_or_default();
        status.replicas == 0
            && set.spec.replicas == Some(0)
            && set.metadata.generation.unwrap_or(0) <= status.observed_generation.unwrap_or(0)
    });
    old
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn equivalent_quantities_match_but_an_identical_template_is_preferred() {
        let object = |memory: &str, created: &str| {
            let container = json!({"name": "c", "resources": {"limits": {"memory": memory}}});
            json!({"metadata": {"creationTimestamp": created}, "spec": {"selector": {}, "template": {"spec": {"containers": [container]}}}})
        };
        let deployment = serde_json::from_value(object("1Gi", "2020-01-01T00:00:00Z")).unwrap();
        let [same, older, other] =
            [("1Gi", "2022"), ("1073741824", "2021"), ("1G", "2020")].map(|(memory, year)| {
                let set = object(memory, &format!("{year}-01-01T00:00:00Z"));
                rank(&serde_json::from_value(set).unwrap(), &deployment)
            });
        assert!(same.unwrap() < older.unwrap());
        assert_eq!(other, None);
    }

    #[test]
    fn a_generation_of_zero_equals_none() {
        let template = |metadata| serde_json::from_value(json!({"metadata": metadata})).unwrap();
        assert!(same_template(
            &template(json!({"generation": 0})),
            &template(json!({}))
        ));
    }

    #[test]
    fn the_hash_label_is_ignored_when_templates_are_compared() {
        let template = |labels: serde_json::Value| -> PodTemplateSpec {
            serde_json::from_value(json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}})).unwrap()
        };
        assert!(same_template(
            &template(json!({"a": "b"})),
            &template(json!({"a": "b", HASH: "x"}))
        ));
        assert!(!same_template(
            &template(json!({"a": "b"})),
            &template(json!({"a": "c"}))
        ));
        assert_ne!(
            template_hash(&template(json!({})), 0),
            template_hash(&template(json!({})), 1)
        );
    }
}
