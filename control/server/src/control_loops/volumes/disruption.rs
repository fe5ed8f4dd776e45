//! Finds the pods that a volume's backup would pause, and their workloads. It also checks whether
//! the pods' PodDisruptionBudgets (*budgets*) allow the pause.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::{Meta, ObjectName};
use caravel_controllers::Cluster;
use caravel_controllers::query::pod_summary::PodSummary;
use caravel_controllers::query::selectors::selecting;
use caravel_controllers::storage::indexes::pods_of;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

/// The limits on the pods per claim and the budgets per pod that are considered. Without them, a
/// tenant could create any number of both.
const MAX_PODS: usize = 32;
const MAX_BUDGETS: usize = 8;

#[derive(Default)]
pub(super) struct Disruption {
    pub claim: ObjectName,
    pods: BTreeSet<String>,
    /// `KIND/NAME` of the pods' workloads and budgets.
    groups: BTreeSet<String>,
    pub shortfall: Option<Shortfall>,
}

/// A budget that does not allow the pause now.
#[derive(Clone)]
pub(super) struct Shortfall {
    pub budget: String,
    /// Whether the budget would not allow the pause even if all its pods were ready.
    pub is_permanent: bool,
}

impl Disruption {
    /// Returns the pods that a backup of `claim` would pause. `node` stores the claim's volume.
    pub fn of(cluster: &Cluster, claim: &ObjectName, node: &str) -> Self {
        let mut disruption = Self {
            claim: claim.clone(),
            ..Self::default()
        };
        let pods = pods_of(cluster, claim)
            .filter(|pod| pod.meta.node.as_deref() == Some(node))
            .filter_map(|pod| Some((&pod.meta, PodSummary::of(pod)?)))
            .filter(|(_, summary)| !summary.is_terminal);
        let mut replicas = 0;
        // For each budget, the number of its healthy pods that would be paused.
        let mut healthy = BTreeMap::<ObjectName, i32>::new();
        for (pod, summary) in pods.take(MAX_PODS) {
            disruption.pods.insert(pod.name.clone());
            disruption.groups.extend(workload(pod));
            replicas = replicas.max(wanted_replicas(cluster, pod).unwrap_or(0));
            let budgets = selecting::<PodDisruptionBudget>(cluster, pod);
            for budget in budgets.into_iter().take(MAX_BUDGETS) {
                disruption
                    .groups
                    .insert(format!("PodDisruptionBudget/{}", budget.name));
                if summary.is_ready && !pod.is_terminating() {
                    *healthy.entry(budget).or_default() += 1;
                }
            }
        }
        let shortfalls = healthy
            .into_iter()
            .filter_map(|(name, paused)| shortfall(cluster, name, paused, replicas));
        disruption.shortfall = shortfalls.min_by_key(|shortfall| shortfall.is_permanent);
        disruption
    }

    /// Whether the two backups must not run at once, because they pause different pods of the same
    /// workload or budget.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.claim.namespace == other.claim.namespace
            && self.pods != other.pods
            && !self.groups.is_disjoint(&other.groups)
    }
}

/// Names the pod's workload. The template hash is removed from the owner's name, so that all
/// ReplicaSets of one Deployment count as one workload.
fn workload(pod: &Meta) -> Option<String> {
    let owner = pod.controller()?;
    let hash = pod.labels.get("pod-template-hash");
    let name = hash.and_then(|hash| owner.name.strip_suffix(hash.as_str()));
    Some(format!(
        "{}/{:.253}",
        owner.kind,
        name.unwrap_or(&owner.name)
    ))
}

/// The `spec.replicas` of the pod's controller. For a budget with an integer `minAvailable`,
/// `expectedPods` counts only the pods that exist. While a pod is being replaced, that count is too
/// low, and would make a temporary shortfall look permanent. So `shortfall` uses the larger of the
/// two numbers.
fn wanted_replicas(cluster: &Cluster, pod: &Meta) -> Option<i32> {
    let owner = cluster.by_uid(&pod.controller()?.uid)?;
    serde_json::from_slice(caravel_codec::splice::find(
        &owner.json,
        &["spec", "replicas"],
    )?)
    .ok()
}

/// Returns a shortfall unless the budget `name` allows `paused` more disruptions. As for an
/// eviction, a budget whose status is out of date allows none.
fn shortfall(cluster: &Cluster, name: ObjectName, paused: i32, replicas: i32) -> Option<Shortfall> {
    let budget = cluster.get::<PodDisruptionBudget>(&name).ok()??;
    let status = budget
        .status
        .as_ref()
        .filter(|status| status.observed_generation >= budget.metadata.generation);
    if status.and_then(|status| status.disruptions_allowed) >= Some(paused) {
        return None;
    }
    let max_disruptions = status.and_then(|status| {
        status
            .expected_pods?
            .max(replicas)
            .checked_sub(status.desired_healthy?)
    });
    Some(Shortfall {
        budget: name.name,
        is_permanent: max_disruptions.is_some_and(|max_disruptions| max_disruptions < paused),
    })
}
