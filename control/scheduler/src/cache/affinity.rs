//! A pod's affinity, anti-affinity and topology spread constraints, parsed once for fast matching.
//!
//! A selector that cannot be parsed selects nothing; validation normally rejects such a selector
//! before it is stored. Upstream: `scheduler/framework/types.go` (`AffinityTerm`).

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::selector::{Operator, Requirement, Selector};
use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec};

/// A pod's inter-pod affinity and anti-affinity terms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PodRules {
    pub required_affinity: Vec<PodTerm>,
    pub required_anti_affinity: Vec<PodTerm>,
    /// The preferred terms with their weights. Anti-affinity terms have negative weights.
    pub preferred: Vec<(i64, PodTerm)>,
}

/// One `PodAffinityTerm`. It matches the pods that `selector` selects in `namespaces`. It applies
/// to each node that has the same value of the label `topology_key` as the node of a matched pod.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PodTerm {
    pub selector: Selector,
    pub topology_key: String,
    pub namespaces: BTreeSet<String>,
    /// Selects further namespaces by label. An empty selector matches all namespaces. For a
    /// non-empty selector, [`PodRules::resolve`] adds the matching namespaces to `namespaces`.
    pub namespace_selector: Option<Selector>,
}

impl PodRules {
    pub fn read(spec: &PodSpec, namespace: &str) -> PodRules {
        let Some(affinity) = &spec.affinity else {
            return PodRules::default();
        };
        let mut rules = PodRules::default();
        if let Some(attracting) = &affinity.pod_affinity {
            let required = attracting
                .required_during_scheduling_ignored_during_execution
                .iter()
                .flatten();
            rules.required_affinity = required
                .map(|term| PodTerm::read(term, namespace))
                .collect();
            for term in attracting
                .preferred_during_scheduling_ignored_during_execution
                .iter()
                .flatten()
            {
                rules.preferred.push((
                    i64::from(term.weight),
                    PodTerm::read(&term.pod_affinity_term, namespace),
                ));
            }
        }
        if let Some(repelling) = &affinity.pod_anti_affinity {
            let required = repelling
                .required_during_scheduling_ignored_during_execution
                .iter()
                .flatten();
            rules.required_anti_affinity = required
                .map(|term| PodTerm::read(term, namespace))
                .collect();
            for term in repelling
                .preferred_during_scheduling_ignored_during_execution
                .iter()
                .flatten()
            {
                rules.preferred.push((
                    -i64::from(term.weight),
                    PodTerm::read(&term.pod_affinity_term, namespace),
                ));
            }
        }
        rules
    }

    pub fn is_empty(&self) -> bool {
        self.required_affinity.is_empty()
            && self.required_anti_affinity.is_empty()
            && self.preferred.is_empty()
    }

    pub fn terms(&self) -> impl Iterator<Item = &PodTerm> {
        let preferred = self.preferred.iter().map(|(_, term)| term);
        self.required_affinity
            .iter()
            .chain(&self.required_anti_affinity)
            .chain(preferred)
    }

    pub fn selects_namespaces_by_label(&self) -> bool {
        self.terms()
            .any(|term| term.namespace_selector.is_some() && !term.is_for_all_namespaces())
    }

    /// Adds to each term the namespaces that its namespace selector matches. `selected` lists the
    /// namespaces that match a selector.
    pub fn resolve(&mut self, selected: impl Fn(&Selector) -> Vec<String>) {
        let preferred = self.preferred.iter_mut().map(|(_, term)| term);
        for term in self
            .required_affinity
            .iter_mut()
            .chain(&mut self.required_anti_affinity)
            .chain(preferred)
        {
            if let Some(selector) = term
                .namespace_selector
                .as_ref()
                .filter(|selector| !selector.is_empty())
            {
                term.namespaces.extend(selected(selector));
            }
        }
    }
}

impl PodTerm {
    fn read(term: &PodAffinityTerm, namespace: &str) -> PodTerm {
        let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.insert(namespace.to_owned());
        }
        let read = |selector| {
            Selector::from_label_selector(Some(selector)).unwrap_or_else(|_| Selector::nothing())
        };
        PodTerm {
            selector: term
                .label_selector
                .as_ref()
                .map_or_else(Selector::nothing, read),
            topology_key: term.topology_key.clone(),
            namespaces,
            namespace_selector: term.namespace_selector.as_ref().map(read),
        }
    }

    /// The term's namespace, if it selects pods in exactly one.
    pub fn only_namespace(&self) -> Option<&str> {
        let is_single = self.namespaces.len() == 1 && !self.is_for_all_namespaces();
        let first = self.namespaces.first().map(String::as_str);
        first.filter(|_| is_single)
    }

    fn is_for_all_namespaces(&self) -> bool {
        let selector = self.namespace_selector.as_ref();
        selector.is_some_and(Selector::is_empty)
    }

    pub fn selects(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        (self.is_for_all_namespaces() || self.namespaces.contains(namespace))
            && self.selector.matches(labels)
    }
}

/// One of a pod's `topologySpreadConstraints`.
#[derive(Clone, Debug, PartialEq)]
pub struct SpreadRule {
    pub max_skew: i64,
    pub key: String,
    /// True for `DoNotSchedule`, and false for `ScheduleAnyway`.
    pub do_not_schedule: bool,
    pub selector: Selector,
    pub min_domains: Option<i64>,
    /// `nodeAffinityPolicy: Honor`: only nodes that match the pod's node selector and node affinity
    /// count.
    pub honor_affinity: bool,
    /// `nodeTaintsPolicy: Honor`: only nodes whose taints the pod tolerates count.
    pub honor_taints: bool,
}

impl SpreadRule {
    pub fn read_all(spec: &PodSpec, labels: &BTreeMap<String, String>) -> Vec<SpreadRule> {
        let rules = spec.topology_spread_constraints.iter().flatten();
        rules
            .map(|rule| {
                let mut selector = Selector::from_label_selector(rule.label_selector.as_ref())
                    .unwrap_or_else(|_| Selector::nothing());
                // Narrow the selector to this pod's values of `matchLabelKeys`. The whole list is
                // ignored if one of its keys is empty.
                let keys = rule.match_label_keys.as_deref().unwrap_or_default();
                let has_empty_key = keys.iter().any(String::is_empty);
                if !has_empty_key {
                    for key in keys {
                        if let Some(value) = labels.get(key) {
                            let values = BTreeSet::from([value.clone()]);
                            selector.requirements.push(Requirement {
                                key: key.clone(),
                                operator: Operator::In,
                                values,
                            });
                        }
                    }
                }
                SpreadRule {
                    max_skew: i64::from(rule.max_skew),
                    key: rule.topology_key.clone(),
                    do_not_schedule: rule.when_unsatisfiable == "DoNotSchedule",
                    selector,
                    min_domains: rule.min_domains.map(i64::from),
                    honor_affinity: rule.node_affinity_policy.as_deref() != Some("Ignore"),
                    honor_taints: rule.node_taints_policy.as_deref() == Some("Honor"),
                }
            })
            .collect()
    }
}
