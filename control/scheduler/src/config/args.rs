//! The settings of the scheduler's plugins in one profile, with upstream's defaults.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use caravel_pod::placement::NodeRules;

use crate::cache::affinity::SpreadRule;

#[derive(Clone, Debug, PartialEq)]
pub struct Args {
    /// Extended resources that `NodeResourcesFit` ignores: by name, and by the domain before the
    /// slash.
    pub ignored_resources: Vec<String>,
    pub ignored_groups: Vec<String>,
    pub strategy: Strategy,
    /// The resources that the strategy scores, with their weights.
    pub scored_resources: Vec<(String, i64)>,
    /// The node affinity that applies to every pod, in addition to the pod's own affinity.
    pub added_affinity: NodeRules,
    /// `hardPodAffinityWeight`: the score that a node gets for each existing pod whose required
    /// affinity selects the incoming pod.
    pub hard_affinity_weight: i64,
    /// `ignorePreferredTermsOfExistingPods`.
    pub ignore_existing_preferences: bool,
    /// The spread constraints for pods without their own. `None` selects the system defaults.
    pub default_spread: Option<Vec<SpreadRule>>,
    /// `bindTimeoutSeconds`: how long a pod waits for its volumes to be bound.
    pub volume_timeout: Duration,
    /// How long a pod waits for the binding conditions of its devices.
    pub binding_timeout: Duration,
    /// How many candidate nodes preemption compares, as (percentage of nodes, absolute number). The
    /// larger one applies.
    pub min_candidate_nodes: (usize, usize),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Strategy {
    LeastAllocated,
    MostAllocated,
    /// `RequestedToCapacityRatio`: points of (utilization, score), both from 0 to 100, sorted by
    /// utilization.
    Shape(Vec<(i64, i64)>),
}

pub static DEFAULT: LazyLock<Arc<Args>> = LazyLock::new(|| {
    Arc::new(Args {
        ignored_resources: Vec::new(),
        ignored_groups: Vec::new(),
        strategy: Strategy::LeastAllocated,
        scored_resources: vec![("cpu".to_owned(), 1), ("memory".to_owned(), 1)],
        added_affinity: NodeRules::default(),
        hard_affinity_weight: 1,
        ignore_existing_preferences: false,
        default_spread: None,
        volume_timeout: Duration::from_secs(600),
        binding_timeout: Duration::from_secs(600),
        min_candidate_nodes: (10, 100),
    })
});

impl Args {
    pub fn ignores(&self, resource: &str) -> bool {
        resource.split_once('/').is_some_and(|(group, _)| {
            self.ignored_resources.iter().any(|name| name == resource)
                || self.ignored_groups.iter().any(|name| name == group)
        })
    }
}
