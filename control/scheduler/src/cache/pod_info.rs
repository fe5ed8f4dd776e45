//! The fields of a pod that affect the scheduling of other pods. The scheduler's cache holds only
//! these fields for each bound pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{ObjectName, Selector};
use jiff::Timestamp;

use crate::cache::affinity::{PodRules, PodTerm, SpreadRule};
use crate::cache::groups::Group;
use crate::cache::resources::Amounts;

#[derive(Clone, Debug, PartialEq)]
pub struct PodInfo {
    pub name: ObjectName,
    pub uid: String,
    /// The pod's labels. To save memory, the bound pods of one [`Group`] share one copy of `labels`
    /// and of `pod_affinity`.
    pub labels: Arc<BTreeMap<String, String>>,
    pub pod_affinity: Arc<PodRules>,
    pub created: Option<Timestamp>,
    pub priority: i32,
    pub node: Option<String>,
    pub terminating: bool,
    pub requests: Amounts,
    /// The requests for scoring, with default amounts for containers that request no CPU or memory.
    pub scoring_requests: Amounts,
    pub ports: Vec<HostPort>,
    /// The names of the PersistentVolumeClaims that the pod uses.
    pub claims: Vec<String>,
}

/// A container's `hostPort`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    pub ip: String,
    pub protocol: String,
    pub port: i32,
}

impl HostPort {
    /// Whether the two ports cannot be used on one node. An empty address, or 0.0.0.0, stands for
    /// every address.
    pub fn conflicts(&self, other: &HostPort) -> bool {
        let is_wildcard = |ip: &str| ip.is_empty() || ip == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (is_wildcard(&self.ip) || is_wildcard(&other.ip) || self.ip == other.ip)
    }
}

impl PodInfo {
    /// Resolves the namespace selectors of the pod's affinity terms. `selected` returns the
    /// namespaces that a selector matches.
    pub fn resolve_namespaces(&mut self, selected: impl Fn(&Selector) -> Vec<String>) {
        Arc::make_mut(&mut self.pod_affinity).resolve(selected);
    }

    pub fn group(&self) -> Group {
        Group {
            namespace: self.name.namespace.clone(),
            labels: self.labels.clone(),
            terminating: self.terminating,
            rules: self.pod_affinity.clone(),
        }
    }

    /// Whether the pod uses this PersistentVolumeClaim. For `None`, whether it uses any claim.
    pub fn uses_claim(&self, claim: Option<&ObjectName>) -> bool {
        match claim {
            Some(claim) => {
                self.name.namespace == claim.namespace && self.claims.contains(&claim.name)
            }
            None => !self.claims.is_empty(),
        }
    }

    pub fn shares_port(&self, other: &PodInfo) -> bool {
        self.ports
            .iter()
            .any(|port| other.ports.iter().any(|taken| port.conflicts(taken)))
    }

    /// Whether `other` counts towards this pod's topology spread constraint `rule`.
    pub fn spreads_with(&self, rule: &SpreadRule, other: &PodInfo) -> bool {
        other.name.namespace == self.name.namespace
            && !other.terminating
            && rule.selector.matches(&other.labels)
    }

    pub fn matches(&self, term: &PodTerm) -> bool {
        term.selects(&self.name.namespace, &self.labels)
    }

    /// Whether this pod has required affinity terms, and `other` matches all of them.
    pub fn affinity_selects(&self, other: &PodInfo) -> bool {
        !self.pod_affinity.required_affinity.is_empty()
            && self
                .pod_affinity
                .required_affinity
                .iter()
                .all(|term| other.matches(term))
    }

    /// The topology keys of this pod's required anti-affinity terms that match `other`.
    pub fn anti_affinity_keys<'a>(&'a self, other: &'a PodInfo) -> impl Iterator<Item = &'a str> {
        let terms = self
            .pod_affinity
            .required_anti_affinity
            .iter()
            .filter(|term| other.matches(term));
        terms.map(|term| term.topology_key.as_str())
    }

    /// The topology keys of either pod's required anti-affinity terms that match the other pod.
    pub fn conflicting_topology_keys<'a>(
        &'a self,
        other: &'a PodInfo,
    ) -> impl Iterator<Item = &'a str> {
        self.anti_affinity_keys(other)
            .chain(other.anti_affinity_keys(self))
    }
}
