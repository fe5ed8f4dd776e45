//! `matchLabelKeys` and `mismatchLabelKeys` of pod affinity and spread constraints: the values that a new pod's own labels have under these keys become part
//! of each term's selector, so that whoever reads it need not know of them.
//!
//! Follows `applyMatchLabelKeysAndMismatchLabelKeys` of `pkg/registry/core/pod/strategy.go`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, WeightedPodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};

const MAX_LABEL_VALUE: usize = 63;

/// Puts them into the selectors of a new pod.
pub fn apply(pod: &mut Pod) {
    let labels = pod.metadata.labels.clone().unwrap_or_default();
    let Some(spec) = &mut pod.spec else { return };
    for spread in spec.topology_spread_constraints.iter_mut().flatten() {
        merge(
            &mut spread.label_selector,
            &spread.match_label_keys,
            "In",
            &labels,
        );
    }
    let Some(affinity) = &mut spec.affinity else {
        return;
    };
    if let Some(rules) = &mut affinity.pod_affinity {
        terms(
            &mut rules.required_during_scheduling_ignored_during_execution,
            &mut rules.preferred_during_scheduling_ignored_during_execution,
            &labels,
        );
    }
    if let Some(rules) = &mut affinity.pod_anti_affinity {
        terms(
            &mut rules.required_during_scheduling_ignored_during_execution,
            &mut rules.preferred_during_scheduling_ignored_during_execution,
            &labels,
        );
    }
}

fn terms(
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

fn merge(
    selector: &mut Option<LabelSelector>,
    keys: &Option<Vec<String>>,
    operator: &str,
    labels: &BTreeMap<String, String>,
) {
    // Without a selector no pod matches, whatever the keys.
    let Some(selector) = selector else { return };
    // Validation comes later. Until then a repeated key or an overlong value must not multiply the pod.
    let mut seen = std::collections::BTreeSet::new();
    for key in keys.iter().flatten().filter(|key| seen.insert(*key)) {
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
    fn a_new_pods_labels_go_into_its_selectors() {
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
        apply(&mut pod);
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
