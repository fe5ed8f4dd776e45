//! Validates scheduling constraints: affinity, tolerations, topology spread and scheduling gates.
//!
//! Follows `validateAffinity`, `ValidateTolerations`, `validateTopologySpreadConstraints` of
//! `pkg/apis/core/validation`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{
    Affinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodAffinityTerm,
    PodSchedulingGate, Toleration, TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::labels;
use crate::validation::names;

pub const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "PreferNoSchedule"];
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Whether a node selector term is required or preferred. Only a required term must have valid
/// label values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TermKind {
    Required,
    Preferred,
}

pub fn validate_affinity(errors: &mut ErrorList, affinity: &Affinity, at: &FieldPath) {
    if let Some(node) = &affinity.node_affinity {
        let at = at.child("nodeAffinity");
        if let Some(selector) = &node.required_during_scheduling_ignored_during_execution {
            validate_node_selector(errors, selector, &at.child(REQUIRED));
        }
        for (index, term) in node
            .preferred_during_scheduling_ignored_during_execution
            .iter()
            .flatten()
            .enumerate()
        {
            let list = at.child(PREFERRED);
            let at = list.index(index);
            validate_weight(errors, term.weight, &at);
            validate_node_term(
                errors,
                &term.preference,
                TermKind::Preferred,
                &at.child("preference"),
            );
        }
    }
    if let Some(pods) = &affinity.pod_affinity {
        let at = at.child("podAffinity");
        validate_pod_terms(
            errors,
            pods.required_during_scheduling_ignored_during_execution
                .as_deref(),
            &at.child(REQUIRED),
        );
        validate_weighted_terms(
            errors,
            pods.preferred_during_scheduling_ignored_during_execution
                .as_deref(),
            &at.child(PREFERRED),
        );
    }
    if let Some(pods) = &affinity.pod_anti_affinity {
        let at = at.child("podAntiAffinity");
        validate_pod_terms(
            errors,
            pods.required_during_scheduling_ignored_during_execution
                .as_deref(),
            &at.child(REQUIRED),
        );
        validate_weighted_terms(
            errors,
            pods.preferred_during_scheduling_ignored_during_execution
                .as_deref(),
            &at.child(PREFERRED),
        );
    }
}

fn validate_weight(errors: &mut ErrorList, weight: i32, at: &FieldPath) {
    if !(1..=100).contains(&weight) {
        errors.invalid(&at.child("weight"), weight, "must be in the range 1-100");
    }
}

pub fn validate_node_selector(errors: &mut ErrorList, selector: &NodeSelector, at: &FieldPath) {
    let at = at.child("nodeSelectorTerms");
    if selector.node_selector_terms.is_empty() {
        errors.required(&at, "must have at least one node selector term");
    }
    for (index, term) in selector.node_selector_terms.iter().enumerate() {
        validate_node_term(errors, term, TermKind::Required, &at.index(index));
    }
}

fn validate_node_term(
    errors: &mut ErrorList,
    term: &NodeSelectorTerm,
    kind: TermKind,
    at: &FieldPath,
) {
    for (index, rule) in term.match_expressions.iter().flatten().enumerate() {
        validate_node_requirement(
            errors,
            rule,
            kind,
            &at.child("matchExpressions").index(index),
        );
    }
    for (index, rule) in term.match_fields.iter().flatten().enumerate() {
        let list = at.child("matchFields");
        let at = list.index(index);
        let values = rule.values.as_deref().unwrap_or_default();
        if !matches!(rule.operator.as_str(), "In" | "NotIn") {
            errors.invalid(
                &at.child("operator"),
                rule.operator.as_str(),
                "not a valid selector operator",
            );
        } else if values.len() != 1 {
            errors.required(
                &at.child("values"),
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            );
        }
        if rule.key == "metadata.name" {
            for (index, value) in values.iter().enumerate() {
                errors.report_problems(
                    &at.child("values").index(index),
                    value,
                    names::dns_subdomain(value),
                );
            }
        } else {
            errors.invalid(
                &at.child("key"),
                rule.key.as_str(),
                "not a valid field selector key",
            );
        }
    }
}

fn validate_node_requirement(
    errors: &mut ErrorList,
    rule: &NodeSelectorRequirement,
    kind: TermKind,
    at: &FieldPath,
) {
    let values = rule.values.as_deref().unwrap_or_default();
    let values_at = at.child("values");
    match rule.operator.as_str() {
        "In" | "NotIn" if values.is_empty() => {
            errors.required(
                &values_at,
                "must be specified when `operator` is 'In' or 'NotIn'",
            );
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            errors.forbidden(
                &values_at,
                "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
            );
        }
        "Gt" | "Lt" if values.len() != 1 => {
            errors.required(
                &values_at,
                "must be specified single value when `operator` is 'Lt' or 'Gt'",
            );
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        other => errors.invalid(
            &at.child("operator"),
            other,
            "not a valid selector operator",
        ),
    }
    labels::validate_key(errors, &rule.key, &at.child("key"));
    if kind == TermKind::Required {
        for (index, value) in values.iter().enumerate() {
            errors.report_problems(&values_at.index(index), value, names::label_value(value));
        }
    }
}

fn validate_pod_terms(errors: &mut ErrorList, terms: Option<&[PodAffinityTerm]>, at: &FieldPath) {
    for (index, term) in terms.unwrap_or_default().iter().enumerate() {
        validate_pod_term(errors, term, &at.index(index));
    }
}

fn validate_weighted_terms(
    errors: &mut ErrorList,
    terms: Option<&[WeightedPodAffinityTerm]>,
    at: &FieldPath,
) {
    for (index, term) in terms.unwrap_or_default().iter().enumerate() {
        let at = at.index(index);
        validate_weight(errors, term.weight, &at);
        validate_pod_term(
            errors,
            &term.pod_affinity_term,
            &at.child("podAffinityTerm"),
        );
    }
}

fn validate_pod_term(errors: &mut ErrorList, term: &PodAffinityTerm, at: &FieldPath) {
    for (name, selector) in [
        ("labelSelector", &term.label_selector),
        ("namespaceSelector", &term.namespace_selector),
    ] {
        if let Some(selector) = selector {
            labels::validate_selector(errors, selector, &at.child(name));
        }
    }
    for namespace in term.namespaces.iter().flatten() {
        errors.report_problems(
            &at.child("namespace"),
            namespace,
            names::dns_label(namespace),
        );
    }
    for (name, keys) in [
        ("matchLabelKeys", &term.match_label_keys),
        ("mismatchLabelKeys", &term.mismatch_label_keys),
    ] {
        validate_label_keys(
            errors,
            keys.as_deref(),
            term.label_selector.as_ref(),
            &at.child(name),
        );
    }
    let mismatched: BTreeSet<&String> = term.mismatch_label_keys.iter().flatten().collect();
    for (index, key) in term.match_label_keys.iter().flatten().enumerate() {
        if mismatched.contains(key) {
            errors.invalid(
                &at.child("matchLabelKeys").index(index),
                key.as_str(),
                "exists in both matchLabelKeys and mismatchLabelKeys",
            );
        }
    }
    let key_at = at.child("topologyKey");
    if term.topology_key.is_empty() {
        errors.required(&key_at, "can not be empty");
    }
    labels::validate_key(errors, &term.topology_key, &key_at);
}

fn validate_label_keys(
    errors: &mut ErrorList,
    keys: Option<&[String]>,
    selector: Option<&LabelSelector>,
    at: &FieldPath,
) {
    let keys = keys.unwrap_or_default();
    if keys.is_empty() {
        return;
    }
    if selector.is_none() {
        return errors.forbidden(at, "must not be specified when labelSelector is not set");
    }
    for (index, key) in keys.iter().enumerate() {
        labels::validate_key(errors, key, &at.index(index));
    }
}

pub fn validate_tolerations(errors: &mut ErrorList, tolerations: &[Toleration], at: &FieldPath) {
    for (index, toleration) in tolerations.iter().enumerate() {
        let at = at.index(index);
        let key = non_empty(&toleration.key);
        let operator = toleration.operator.as_deref().unwrap_or_default();
        let value = toleration.value.as_deref().unwrap_or_default();
        let operator_at = at.child("operator");
        match key {
            Some(key) => labels::validate_key(errors, key, &at.child("key")),
            None if operator != "Exists" => errors.invalid(
                &operator_at,
                operator,
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
            ),
            None => {}
        }
        let effect = toleration.effect.as_deref().unwrap_or_default();
        if toleration.toleration_seconds.is_some() && effect != "NoExecute" {
            errors.invalid(
                &at.child("effect"),
                effect,
                "effect must be 'NoExecute' when `tolerationSeconds` is set",
            );
        }
        match operator {
            "" | "Equal" => {
                let faults = names::label_value(value);
                if !faults.is_empty() {
                    errors.invalid(&operator_at, value, faults.join(";"));
                }
            }
            "Exists" => {
                if !value.is_empty() {
                    errors.invalid(
                        &operator_at,
                        value,
                        "value must be empty when `operator` is 'Exists'",
                    );
                }
            }
            other => errors.not_supported(&operator_at, other, &["Equal", "Exists"]),
        }
        if !effect.is_empty() && !EFFECTS.contains(&effect) {
            errors.not_supported(&at.child("effect"), effect, EFFECTS);
        }
    }
}

pub fn validate_gates(errors: &mut ErrorList, gates: &[PodSchedulingGate], at: &FieldPath) {
    let mut seen = BTreeSet::new();
    for (index, gate) in gates.iter().enumerate() {
        let at = at.index(index);
        errors.report_problems(&at, &gate.name, names::qualified_name(&gate.name));
        if !seen.insert(gate.name.as_str()) {
            errors.duplicate(&at, gate.name.as_str());
        }
    }
}

pub fn validate_spread(
    errors: &mut ErrorList,
    constraints: &[TopologySpreadConstraint],
    at: &FieldPath,
) {
    const ACTIONS: &[&str] = &["DoNotSchedule", "ScheduleAnyway"];
    const POLICIES: &[&str] = &["Honor", "Ignore"];
    // No two constraints may have the same pair of `topologyKey` and `whenUnsatisfiable`. Each
    // occurrence of a pair but the last is reported.
    let mut last_index_of_pair = BTreeMap::new();
    for (index, constraint) in constraints.iter().enumerate() {
        let pair = (&constraint.topology_key, &constraint.when_unsatisfiable);
        last_index_of_pair.insert(pair, index);
    }
    for (index, constraint) in constraints.iter().enumerate() {
        let at = at.index(index);
        if constraint.max_skew <= 0 {
            errors.invalid(
                &at.child("maxSkew"),
                constraint.max_skew,
                "must be greater than zero",
            );
        }
        if constraint.topology_key.is_empty() {
            errors.required(&at.child("topologyKey"), "can not be empty");
        }
        let action = constraint.when_unsatisfiable.as_str();
        if !ACTIONS.contains(&action) {
            errors.not_supported(&at.child("whenUnsatisfiable"), action, ACTIONS);
        }
        let pair = (&constraint.topology_key, &constraint.when_unsatisfiable);
        let is_repeated_later = last_index_of_pair[&pair] > index;
        if is_repeated_later {
            errors.duplicate(
                &at.child("{topologyKey, whenUnsatisfiable}"),
                format!("{{{}, {action}}}", constraint.topology_key),
            );
        }
        if let Some(domains) = constraint.min_domains {
            let at = at.child("minDomains");
            if domains <= 0 {
                errors.invalid(&at, domains, "must be greater than zero");
            }
            if action != "DoNotSchedule" {
                errors.invalid(
                    &at,
                    domains,
                    format!(
                        "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}"
                    ),
                );
            }
        }
        for (name, policy) in [
            ("nodeAffinityPolicy", &constraint.node_affinity_policy),
            ("nodeTaintsPolicy", &constraint.node_taints_policy),
        ] {
            if let Some(policy) = policy
                .as_deref()
                .filter(|policy| !POLICIES.contains(policy))
            {
                errors.not_supported(&at.child(name), policy, POLICIES);
            }
        }
        validate_label_keys(
            errors,
            constraint.match_label_keys.as_deref(),
            constraint.label_selector.as_ref(),
            &at.child("matchLabelKeys"),
        );
        if let Some(selector) = &constraint.label_selector {
            labels::validate_selector(errors, selector, &at.child("labelSelector"));
        }
    }
}
