//! Merges `matchLabelKeys` and `mismatchLabelKeys` into the selectors of a new pod's affinity terms
//! and spread constraints, so that the scheduler need only read the selectors.
//!
//! For a pod labelled `app=web`, `matchLabelKeys: [app]` adds the requirement `app in (web)`.
//! Follows `applyMatchLabelKeysAndMismatchLabelKeys` of `pkg/registry/core/pod/strategy.go`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{
    Pod, PodAffinityTerm, TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};

const MAX_LABEL_VALUE: usize = 63;

/// Merges the label keys into the selectors of a new pod.
pub fn apply(pod: &mut Pod) {
    let labels = pod.metadata.labels.clone().unwrap_or_default();
    let Some(spec) = &mut pod.spec else { return };
    merge_into_constraints(&mut spec.topology_spread_constraints, &labels);
    let Some(affinity) = &mut spec.affinity else {
        return;
    };
    if let Some(rules) = &mut affinity.pod_affinity {
        merge_into_terms(
            &mut rules.required_during_scheduling_ignored_during_execution,
            &mut rules.preferred_during_scheduling_ignored_during_execution,
            &labels,
        );
    }
    if let Some(rules) = &mut affinity.pod_anti_affinity {
        merge_into_terms(
            &mut rules.required_during_scheduling_ignored_during_execution,
            &mut rules.preferred_during_scheduling_ignored_during_execution,
            &labels,
        );
    }
}

/// Lets an update repeat the original manifest, which releases up to 0.4 accepted. That manifest
/// lacks the merged requirements, and so would appear to change the immutable spread constraints.
/// The keys are merged into `new` only if that gives exactly the stored constraints.
pub fn merge_if_unchanged(new: &mut Pod, old: &Pod) {
    let (Some(new), Some(stored), Some(labels)) = (&mut new.spec, &old.spec, &old.metadata.labels)
    else {
        return;
    };
    let mut merged = new.topology_spread_constraints.clone();
    merge_into_constraints(&mut merged, labels);
    if merged == stored.topology_spread_constraints {
        new.topology_spread_constraints = merged;
    }
}

fn merge_into_constraints(
    constraints: &mut Option<Vec<TopologySpreadConstraint>>,
    labels: &BTreeMap<String, String>,
) {
    for constraint in constraints.iter_mut().flatten() {
        merge(
            &mut constraint.label_selector,
            &constraint.match_label_keys,
            "In",
            labels,
        );
    }
}

fn merge_into_terms(
    required: &mut Option<Vec<PodAffinityTerm>>,
    preferred: &mut Option<Vec<WeightedPodAffinityTerm>>,
    labels: &BTreeMap<String, String>,
) {
    let preferred = preferred.iter_mut().flatten();
    let preferred = preferred.map(|weighted| &mut weighted.pod_affinity_term);
    for term in required.iter_mut().flatten().chain(preferred) {
        let selector = &mut term.label_selector;
        merge(selector, &term.match_label_keys, "In", labels);
        merge(selector, &term.mismatch_label_keys, "NotIn", labels);
    }
}

/// Adds the requirement `KEY OPERATOR (VALUE)` to `selector` for each of the `keys` that has a
/// value in `labels`, the pod's labels.
fn merge(
    selector: &mut Option<LabelSelector>,
    keys: &Option<Vec<String>>,
    operator: &str,
    labels: &BTreeMap<String, String>,
) {
    // A term without a selector matches no pod, whatever its keys are.
    let Some(selector) = selector else { return };
    // A manifest that was exported from a cluster has the merged requirements already.
    let is_merged = |rule: &&LabelSelectorRequirement| {
        rule.operator == operator && rule.values.iter().flatten().eq(labels.get(&rule.key))
    };
    let merged = selector
        .match_expressions
        .iter()
        .flatten()
        .filter(is_merged);
    let mut merged_keys = BTreeSet::from_iter(merged.map(|rule| rule.key.clone()));
    // The pod has not been validated yet. Skip repeated keys and overlong values, which could
    // otherwise inflate the pod's size.
    for key in keys.iter().flatten() {
        let is_new_key = merged_keys.insert(key.clone());
        if !is_new_key {
            continue;
        }
        let Some(value) = labels
            .get(key)
            .filter(|value| value.len() <= MAX_LABEL_VALUE)
        else {
            continue;
        };
        let rules = selector.match_expressions.get_or_insert_default();
        rules.push(LabelSelectorRequirement {
            key: key.clone(),
            operator: operator.to_owned(),
            values: Some(vec![value.clone()]),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_new_pods_label_keys_are_merged_into_its_selectors() {
        let term = json!({
            "topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "a"}},
            "matchLabelKeys": ["version", "absent"], "mismatchLabelKeys": ["tenant"],
        });
        let mut pod: Pod = serde_json::from_value(json!({
            "metadata": {"labels": {"version": "2", "tenant": "t"}},
            "spec": {"containers": [], "topologySpreadConstraints": [term], "affinity": {
                "podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term, {"topologyKey": "zone", "matchLabelKeys": ["version"]}]},
                "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "podAffinityTerm": term}]},
            }},
        }))
        .unwrap();
        let mut manifest = pod.clone();
        apply(&mut pod);
        // A second merge, as for an exported manifest, must add nothing.
        apply(&mut pod);
        // An update with the original manifest must end up with the stored constraints.
        merge_if_unchanged(&mut manifest, &pod);
        let [updated, stored] =
            [manifest, pod.clone()].map(|pod| pod.spec.unwrap().topology_spread_constraints);
        assert_eq!(updated, stored);
        let pod = serde_json::to_value(pod).unwrap();
        let want = json!([
            {"key": "version", "operator": "In", "values": ["2"]},
            {"key": "tenant", "operator": "NotIn", "values": ["t"]},
        ]);
        let spread = &pod["spec"]["topologySpreadConstraints"][0];
        assert_eq!(
            spread["labelSelector"]["matchExpressions"],
            json!([want[0]])
        );
        let affinity = &pod["spec"]["affinity"];
        let required = &affinity["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        let preferred =
            &affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"];
        assert_eq!(required[0]["labelSelector"]["matchExpressions"], want);
        assert!(required[1].get("labelSelector").is_none());
        assert_eq!(
            preferred[0]["podAffinityTerm"]["labelSelector"]["matchExpressions"],
            want
        );
    }
}
