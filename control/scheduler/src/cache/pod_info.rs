//! The fields of a pod that matter to the scheduling of others. The cache holds only these for each bound pod.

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
    /// Shared with its [`Group`] once it is placed, as are the rules in `pods`.
    pub labels: Arc<BTreeMap<String, String>>,
    pub pods: Arc<PodRules>,
    pub created: Option<Timestamp>,
    pub priority: i32,
    pub node: Option<String>,
    pub terminating: bool,
    pub requests: Amounts,
    pub assumed_requests: Amounts,
    pub ports: Vec<HostPort>,
    /// Claims it uses, in its namespace.
    pub claims: Vec<String>,
}

/// A port of the node that a container takes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    pub ip: String,
    pub protocol: String,
    pub port: i32,
}

impl HostPort {
    /// Two cannot be on one node. No address, or 0.0.0.0, is every address.
    pub fn conflicts(&self, other: &HostPort) -> bool {
        let any = |ip: &str| ip.is_empty() || ip == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (any(&self.ip) || any(&other.ip) || self.ip == other.ip)
    }
}

impl PodInfo {
    /// Works out which namespaces its affinity terms select by label.
    pub fn resolve_namespaces(&mut self, selected: impl Fn(&Selector) -> Vec<String>) {
        Arc::make_mut(&mut self.pods).resolve(selected);
    }

    pub fn group(&self) -> Group {
        Group {
            namespace: self.name.namespace.clone(),
            labels: self.labels.clone(),
            terminating: self.terminating,
            rules: self.pods.clone(),
        }
    }

    /// Does it use this claim or, if none is named, any?
    pub fn uses(&self, claim: Option<&ObjectName>) -> bool {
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

    pub fn spreads_with(&self, rule: &SpreadRule, other: &PodInfo) -> bool {
        other.name.namespace == self.name.namespace
            && !other.terminating
            && rule.selector.matches(&other.labels)
    }

    pub fn matches(&self, term: &PodTerm) -> bool {
        term.selects(&self.name.namespace, &self.labels)
    }

    /// Does the other pod satisfy all of its required affinity?
    pub fn wants(&self, other: &PodInfo) -> bool {
        !self.pods.near.is_empty() && self.pods.near.iter().all(|term| other.matches(term))
    }

    /// The topology keys by which its anti-affinity keeps it from the other pod.
    pub fn avoids<'a>(&'a self, other: &'a PodInfo) -> impl Iterator<Item = &'a str> {
        let terms = self.pods.far.iter().filter(|term| other.matches(term));
        terms.map(|term| term.topology_key.as_str())
    }

    /// The same in both directions.
    pub fn conflicts<'a>(&'a self, other: &'a PodInfo) -> impl Iterator<Item = &'a str> {
        self.avoids(other).chain(other.avoids(self))
    }
}
