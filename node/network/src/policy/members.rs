//! Defines which pods a named nftables set of the NetworkPolicy rules contains, and what each part
//! of those rules costs. This module does no I/O.
//!
//! Each namespace has a *budget*, a limit on the total cost of its rules, so that its policies
//! cannot make the node slow for all other namespaces.

use caravel_api::selector::Selector;
use caravel_net::Family;
use caravel_pod::policy_feed::Peer;

use super::ClusterObjects;

/// The budget of one namespace, per node and IP family. The unit is the time of one label
/// comparison. `docs/project/pools.md` has the measurements.
pub(super) const BUDGET: usize = 10_000_000;
pub(super) const ELEMENT_COST: usize = 50;
pub(super) const RULE_COST: usize = 1000;
/// A set is costly, because the kernel searches a list of all sets for each set that is added.
pub(super) const SET_COST: usize = 5000;
/// A range in an anonymous set is costly, because nft reads all ranges back from the kernel before
/// every later transaction.
pub(super) const RANGE_COST: usize = 250;

/// The pods that one `from` or `to` entry of a NetworkPolicy rule selects.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Selection {
    /// `Ok` holds the entry's namespace selector. If the entry has no such selector, `Err` holds
    /// the name of the policy's own namespace.
    pub namespaces: Result<Selector, String>,
    pub pods: Selector,
}

impl Selection {
    pub fn covers(&self, objects: &ClusterObjects, namespace: &str) -> bool {
        match &self.namespaces {
            Ok(selector) => objects
                .namespaces
                .get(namespace)
                .is_some_and(|labels| selector.matches(labels)),
            Err(own) => own == namespace,
        }
    }
}

/// The contents of a set. Its *candidates* are the pods that must be examined to build it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Members {
    /// The IPs of the selected pods.
    Selected(Selection),
    /// The IP and port number of every pod that has this named port.
    Port { protocol: String, name: String },
}

impl Members {
    /// Whether the pods of the namespace are candidates.
    pub fn covers(&self, objects: &ClusterObjects, namespace: &str) -> bool {
        match self {
            Self::Selected(selection) => selection.covers(objects, namespace),
            Self::Port { .. } => true,
        }
    }

    /// Returns the cost of matching the namespace selector against one namespace.
    pub fn namespace_cost(&self) -> usize {
        match self {
            Self::Selected(Selection {
                namespaces: Ok(selector),
                ..
            }) => matching_cost(selector),
            _ => 0,
        }
    }

    /// Returns the cost of examining one candidate, whether or not it becomes an element.
    pub fn candidate_cost(&self) -> usize {
        match self {
            Self::Selected(selection) => matching_cost(&selection.pods),
            Self::Port { .. } => 1,
        }
    }

    /// Returns the set element for a candidate, or `None` if it is not a member.
    pub fn element(&self, candidate: &Peer, family: Family) -> Option<String> {
        let ip = family.find(candidate.ips())?;
        match self {
            Self::Selected(selection) => selection
                .pods
                .matches(&candidate.labels)
                .then(|| ip.to_string()),
            Self::Port { protocol, name } => {
                let mut ports = candidate.ports.iter();
                let found = ports.find(|port| port.name == *name && port.protocol == *protocol)?;
                // In nftables, a dot concatenates the parts of an element.
                Some(format!("{ip} . {}", found.port))
            }
        }
    }
}

fn matching_cost(selector: &Selector) -> usize {
    selector.requirements.len().max(1)
}
