//! Validates updates of a pod's spec. Only a few changes are allowed, such as new images, a shorter
//! deadline and additional tolerations.
//!
//! Follows `ValidatePodUpdate` of `pkg/apis/core/validation`.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Container, NodeSelectorRequirement, Pod, PodSpec, Toleration};
use serde_json::{Value, json};

use super::placement;
use crate::validation::difference::difference;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

const CHANGEABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";
const MIRROR: &str = "kubernetes.io/config.mirror";

pub fn validate(errors: &mut ErrorList, new: &Pod, old: &Pod) {
    annotations(errors, new, old);
    let (Some(new), Some(old)) = (&new.spec, &old.spec) else {
        return;
    };
    let at = FieldPath::Root.child("spec");
    if !containers(
        errors,
        &new.containers,
        &old.containers,
        &at.child("containers"),
    ) || !containers(
        errors,
        new.init_containers.as_deref().unwrap_or_default(),
        old.init_containers.as_deref().unwrap_or_default(),
        &at.child("initContainers"),
    ) || !deadline(
        errors,
        new.active_deadline_seconds,
        old.active_deadline_seconds,
        &at.child("activeDeadlineSeconds"),
    ) {
        return;
    }
    tolerations(
        errors,
        new.tolerations.as_deref().unwrap_or_default(),
        old.tolerations.as_deref().unwrap_or_default(),
        &at.child("tolerations"),
    );
    gates(errors, new, old, &at.child("schedulingGates"));
    if new == old {
        return;
    }
    // Each change that is allowed is reverted in a copy of the new spec. Any difference that then
    // remains between the copy and the old spec is forbidden.
    let mut reverted = new.clone();
    for (container, before) in reverted.containers.iter_mut().zip(&old.containers) {
        container.image.clone_from(&before.image);
    }
    for (container, before) in reverted
        .init_containers
        .iter_mut()
        .flatten()
        .zip(old.init_containers.iter().flatten())
    {
        container.image.clone_from(&before.image);
    }
    reverted.active_deadline_seconds = old.active_deadline_seconds;
    reverted.scheduling_gates.clone_from(&old.scheduling_gates);
    reverted.tolerations.clone_from(&old.tolerations);
    if old
        .termination_grace_period_seconds
        .is_some_and(|seconds| seconds < 0)
        && reverted.termination_grace_period_seconds == Some(1)
    {
        reverted.termination_grace_period_seconds = old.termination_grace_period_seconds;
    }
    if old
        .scheduling_gates
        .as_ref()
        .is_some_and(|gates| !gates.is_empty())
    {
        validate_and_revert_gated_changes(errors, &mut reverted, old, &at);
    }
    if reverted != *old {
        errors.forbidden(
            &at,
            format!(
                "pod updates may not change fields other than {CHANGEABLE}\n{}",
                difference("spec", &json!(old), &json!(reverted))
            ),
        );
    }
}

/// Rejects changes of the mirror pod and AppArmor annotations.
pub(super) fn annotations(errors: &mut ErrorList, new: &Pod, old: &Pod) {
    mirror(errors, new, old);
    fn profiles(pod: &Pod) -> impl Iterator<Item = (&String, &String)> {
        let all = pod.metadata.annotations.iter().flatten();
        all.filter(|(key, _)| key.starts_with(caravel_pod::apparmor::ANNOTATION))
    }
    if !profiles(new).eq(profiles(old)) {
        errors.forbidden(
            &FieldPath::Root.child("metadata").child("annotations"),
            "may not add, remove or update AppArmor annotations",
        );
    }
}

fn mirror(errors: &mut ErrorList, new: &Pod, old: &Pod) {
    let value = |pod: &Pod| {
        pod.metadata
            .annotations
            .as_ref()
            .and_then(|set| set.get(MIRROR))
            .cloned()
    };
    let detail = match (value(new), value(old)) {
        (new, old) if new == old => return,
        (_, None) => "may not add mirror pod annotation",
        _ => "may not remove or update mirror pod annotation",
    };
    errors.forbidden(
        &FieldPath::Root
            .child("metadata")
            .child("annotations")
            .key(MIRROR),
        detail,
    );
}

/// Checks that no container was added or removed, and that each has an image. Returns `false` if
/// the number of containers changed, because they then cannot be compared in pairs.
fn containers(
    errors: &mut ErrorList,
    new: &[Container],
    old: &[Container],
    at: &FieldPath,
) -> bool {
    if new.len() != old.len() {
        errors.forbidden(at, "pod updates may not add or remove containers");
        return false;
    }
    for (index, container) in new.iter().enumerate() {
        if non_empty(&container.image).is_none() {
            errors.required(&at.index(index).child("image"), "");
        }
    }
    true
}

/// Validates a change of `activeDeadlineSeconds`. Returns `false` if the caller should skip the
/// remaining checks, as upstream does if the new value is out of range or larger than the old one.
fn deadline(errors: &mut ErrorList, new: Option<i64>, old: Option<i64>, at: &FieldPath) -> bool {
    match (new, old) {
        (Some(new), _) if !(0..=i64::from(i32::MAX)).contains(&new) => {
            errors.invalid(at, new, names::inclusive_range(0, i64::from(i32::MAX)));
            false
        }
        (Some(new), Some(old)) if old < new => {
            errors.invalid(at, new, "must be less than or equal to previous value");
            false
        }
        (None, Some(_)) => {
            errors.invalid(
                at,
                Value::Null,
                "must not update from a positive integer to nil value",
            );
            true
        }
        _ => true,
    }
}

fn tolerations(errors: &mut ErrorList, new: &[Toleration], old: &[Toleration], at: &FieldPath) {
    let without_seconds = |list: &[Toleration]| {
        let list = list.iter().cloned();
        list.map(|toleration| {
            (
                toleration.key,
                toleration.operator,
                toleration.value,
                toleration.effect,
            )
        })
        .collect::<BTreeSet<_>>()
    };
    if !without_seconds(old).is_subset(&without_seconds(new)) {
        return errors.forbidden(
            at,
            "existing toleration can not be modified except its tolerationSeconds",
        );
    }
    placement::validate_tolerations(errors, new, at);
}

fn gates(errors: &mut ErrorList, new: &PodSpec, old: &PodSpec, at: &FieldPath) {
    let before: BTreeSet<&String> = old
        .scheduling_gates
        .iter()
        .flatten()
        .map(|gate| &gate.name)
        .collect();
    for (index, gate) in new.scheduling_gates.iter().flatten().enumerate() {
        if !before.contains(&gate.name) {
            let detail = format!(
                "only deletion is allowed, but found new scheduling gate '{}'",
                gate.name
            );
            errors.forbidden(&at.index(index).child("name"), detail);
        }
    }
}

/// A pod with scheduling gates may narrow its node selector and node affinity. This validates those
/// changes, and reverts them in `reverted`, the copy that is then compared with `old`.
fn validate_and_revert_gated_changes(
    errors: &mut ErrorList,
    reverted: &mut PodSpec,
    old: &PodSpec,
    at: &FieldPath,
) {
    if reverted.node_selector != old.node_selector {
        let kept = |(key, value): (&String, &String)| {
            reverted.node_selector.as_ref().and_then(|new| new.get(key)) == Some(value)
        };
        if !old.node_selector.iter().flatten().all(kept) {
            errors.invalid(
                &at.child("nodeSelector"),
                json!(reverted.node_selector),
                "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
            );
        }
        reverted.node_selector.clone_from(&old.node_selector);
    }
    let required = |spec: &PodSpec| {
        spec.affinity
            .as_ref()
            .and_then(|affinity| affinity.node_affinity.as_ref())
            .and_then(|affinity| {
                affinity
                    .required_during_scheduling_ignored_during_execution
                    .clone()
            })
    };
    let (before, after) = (required(old), required(reverted));
    if before != after
        && let Some(before) = before
        && !before.node_selector_terms.is_empty()
    {
        let at = at
            .child("affinity")
            .child("nodeAffinity")
            .path()
            .child("requiredDuringSchedulingIgnoredDuringExecution")
            .child("nodeSelectorTerms");
        let terms = after
            .map(|after| after.node_selector_terms)
            .unwrap_or_default();
        if terms.len() != before.node_selector_terms.len() {
            let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
            errors.push(caravel_api::FieldError::invalid(&at, json!(terms), detail));
        } else {
            for (index, (new, old)) in terms.iter().zip(&before.node_selector_terms).enumerate() {
                let rules = |list: &Option<Vec<NodeSelectorRequirement>>| {
                    let list = list.iter().flatten().cloned();
                    list.map(|rule| (rule.key, rule.operator, rule.values))
                        .collect::<BTreeSet<_>>()
                };
                let kept = rules(&old.match_expressions).is_subset(&rules(&new.match_expressions))
                    && rules(&old.match_fields).is_subset(&rules(&new.match_fields));
                if !kept {
                    let detail = "only additions are allowed (no mutations or deletions)";
                    errors.push(caravel_api::FieldError::invalid(
                        &at.index(index),
                        json!(new),
                        detail,
                    ));
                }
            }
        }
    }
    let old_node_affinity = old
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.clone());
    match &mut reverted.affinity {
        Some(affinity) => {
            affinity.node_affinity = old_node_affinity;
            let empty = affinity.node_affinity.is_none()
                && affinity.pod_affinity.is_none()
                && affinity.pod_anti_affinity.is_none();
            if empty && old.affinity.is_none() {
                reverted.affinity = None;
            }
        }
        None if old_node_affinity.is_some() => reverted.affinity.clone_from(&old.affinity),
        None => {}
    }
}
