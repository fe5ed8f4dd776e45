//! Matches a pod's `nodeSelector`, node affinity and tolerations against nodes.
//!
//! Upstream: `k8s.io/component-helpers/scheduling/corev1/nodeaffinity`,
//! `k8s.io/api/core/v1/toleration.go`. Validation normally rejects an invalid node selector term.
//! Here such a term selects no node.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{
    NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration,
};

use caravel_api::selector::{Operator, Requirement, Selector};

/// A pod's parsed `nodeSelector` and node affinity.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeRules {
    /// The labels of the `nodeSelector`. All must match.
    selector: Vec<Requirement>,
    /// The required terms, if any. At least one must match.
    required: Option<Vec<NodeTerm>>,
    /// The preferred terms, with their weights.
    pub preferred: Vec<(i64, NodeTerm)>,
}

/// A node selector term. All of its requirements must match.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeTerm {
    labels: Vec<Requirement>,
    /// The `matchFields`, which can only refer to `metadata.name`.
    name: Vec<Requirement>,
    /// False for an empty or invalid term, which selects nothing.
    valid: bool,
}

impl NodeRules {
    pub fn read(spec: &PodSpec) -> NodeRules {
        let affinity = spec
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.node_affinity.as_ref());
        let empty = BTreeMap::new();
        NodeRules {
            selector: Selector::from_map(spec.node_selector.as_ref().unwrap_or(&empty))
                .requirements,
            required: affinity
                .and_then(|affinity| {
                    affinity
                        .required_during_scheduling_ignored_during_execution
                        .as_ref()
                })
                .map(|required| {
                    required
                        .node_selector_terms
                        .iter()
                        .map(NodeTerm::read)
                        .collect()
                }),
            preferred: affinity
                .into_iter()
                .flat_map(|affinity| {
                    affinity
                        .preferred_during_scheduling_ignored_during_execution
                        .iter()
                        .flatten()
                })
                .map(|term| (i64::from(term.weight), NodeTerm::read(&term.preference)))
                .collect(),
        }
    }

    /// Whether the pod has no required rules, and so fits any node.
    pub fn allow_any_node(&self) -> bool {
        self.selector.is_empty() && self.required.is_none()
    }

    /// Whether the required rules allow the node with this name and these labels.
    pub fn allow(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        let required = |terms: &Vec<NodeTerm>| terms.iter().any(|term| term.matches(name, labels));
        self.selector
            .iter()
            .all(|requirement| requirement.matches(labels))
            && self.required.as_ref().is_none_or(required)
    }

    /// The required rules that the node does not meet, written as selectors.
    pub fn unmet(&self, name: &str, labels: &BTreeMap<String, String>) -> Vec<String> {
        let missing = self.selector.iter().filter(|rule| !rule.matches(labels));
        let mut unmet: Vec<String> = missing.map(ToString::to_string).collect();
        if let Some(terms) = &self.required
            && !terms.iter().any(|term| term.matches(name, labels))
        {
            let selectors = terms.iter().map(|term| {
                let rules = term.labels.iter().chain(&term.name);
                rules.map(ToString::to_string).collect::<Vec<_>>().join(",")
            });
            unmet.push(selectors.collect::<Vec<_>>().join(" or "));
        }
        unmet
    }

    /// The names of the only nodes that can match, if every required term lists nodes by name
    /// (upstream's `PreFilterResult`). `None` means that any node may match.
    pub fn only(&self) -> Option<BTreeSet<&str>> {
        let terms = self.required.as_ref().filter(|terms| !terms.is_empty())?;
        let mut all = BTreeSet::new();
        for term in terms {
            let mut names: Option<BTreeSet<&str>> = None;
            for requirement in term
                .name
                .iter()
                .filter(|requirement| requirement.operator == Operator::In)
            {
                let listed: BTreeSet<&str> =
                    requirement.values.iter().map(String::as_str).collect();
                names = Some(match names {
                    Some(earlier) => earlier.intersection(&listed).copied().collect(),
                    None => listed,
                });
            }
            // A term that lists no names may match any node.
            all.extend(names?);
        }
        Some(all)
    }
}

impl NodeTerm {
    pub fn read(term: &NodeSelectorTerm) -> NodeTerm {
        let labels: Option<Vec<Requirement>> = term
            .match_expressions
            .iter()
            .flatten()
            .map(requirement)
            .collect();
        let name: Option<Vec<Requirement>> = term
            .match_fields
            .iter()
            .flatten()
            .map(|field| requirement(field).filter(|field| field.key == "metadata.name"))
            .collect();
        let valid = labels.is_some() && name.is_some();
        let (labels, name) = (labels.unwrap_or_default(), name.unwrap_or_default());
        NodeTerm {
            valid: valid && !(labels.is_empty() && name.is_empty()),
            labels,
            name,
        }
    }

    pub fn matches(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        let name_matches = |requirement: &Requirement| match requirement.operator {
            Operator::In => requirement.values.contains(name),
            Operator::NotIn => !requirement.values.contains(name),
            _ => false,
        };
        self.valid
            && self
                .labels
                .iter()
                .all(|requirement| requirement.matches(labels))
            && self.name.iter().all(name_matches)
    }
}

fn requirement(written: &NodeSelectorRequirement) -> Option<Requirement> {
    let operator = match written.operator.as_str() {
        "In" => Operator::In,
        "NotIn" => Operator::NotIn,
        "Exists" => Operator::Exists,
        "DoesNotExist" => Operator::DoesNotExist,
        "Gt" => Operator::GreaterThan,
        "Lt" => Operator::LessThan,
        _ => return None,
    };
    Some(Requirement {
        key: written.key.clone(),
        operator,
        values: written.values.iter().flatten().cloned().collect(),
    })
}

/// Whether any of the tolerations tolerates the taint.
pub fn is_tolerated(taint: &Taint, tolerations: &[Toleration]) -> bool {
    tolerations
        .iter()
        .any(|toleration| tolerates(toleration, taint))
}

pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let key = toleration.key.as_deref().unwrap_or("");
    let effect = toleration.effect.as_deref().unwrap_or("");
    let value = toleration.value.as_deref().unwrap_or("");
    let taint_value = taint.value.as_deref().unwrap_or("");
    let compare = |holds: fn(i64, i64) -> bool| {
        let (Ok(taint), Ok(limit)) = (taint_value.parse::<i64>(), value.parse::<i64>()) else {
            return false;
        };
        holds(taint, limit)
    };
    (effect.is_empty() || effect == taint.effect)
        && (key.is_empty() || key == taint.key)
        && match toleration.operator.as_deref().unwrap_or("") {
            "" | "Equal" => value == taint_value,
            "Exists" => true,
            "Lt" => compare(|taint, limit| taint < limit),
            "Gt" => compare(|taint, limit| taint > limit),
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_toleration_must_match_the_taints_key_value_and_effect() {
        let taint: Taint =
            serde_json::from_value(json!({"key": "k", "value": "v", "effect": "NoSchedule"}))
                .unwrap();
        let cases = [
            (
                json!({"key": "k", "operator": "Equal", "value": "v", "effect": "NoSchedule"}),
                true,
            ),
            (json!({"key": "k", "value": "v"}), true),
            (
                json!({"key": "k", "operator": "Equal", "value": "w", "effect": "NoSchedule"}),
                false,
            ),
            (json!({"key": "k", "operator": "Exists"}), true),
            (
                json!({"key": "k", "operator": "Exists", "effect": "NoExecute"}),
                false,
            ),
            (json!({"operator": "Exists"}), true),
            (json!({"key": "other", "operator": "Exists"}), false),
        ];
        for (toleration, expected) in cases {
            let read: Toleration = serde_json::from_value(toleration.clone()).unwrap();
            assert_eq!(is_tolerated(&taint, &[read]), expected, "{toleration}");
        }
    }
}
