//! Finds the pods that a volume's backup would pause, and their workloads. It also checks whether
//! the pods' PodDisruptionBudgets (*budgets*) allow the pause.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::{Meta, ObjectName};
use caravel_controllers::Cluster;
use caravel_controllers::query::pod_summary::PodSummary;
use caravel_controllers::query::selectors::selecting;
use caravel_controllers::storage::indexes::pods_of;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

/// The limits on the pods per claim and the budgets per pod that are considered. A tenant can
/// create any number of both, so the work would otherwise be unbounded.
const MAX_PODS: usize = 32;
const MAX_BUDGETS: usize = 8;

/// The pods that a backup of `claim` would pause, and a budget that does not allow that now.
#[derive(Default)]
pub(super) struct Disruption {
    pub claim: ObjectName,
    pods: BTreeSet<String>,
    /// `KIND/NAME` of the pods' workloads and budgets.
    workloads_and_budgets: BTreeSet<String>,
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
        // The largest `spec.replicas` among the pods' controllers.
        let mut replicas = 0;
        // For each budget, the number of its healthy pods that would be paused.
        let mut paused_by_budget = BTreeMap::<ObjectName, i32>::new();
        for (pod, summary) in pods.take(MAX_PODS) {
            disruption.pods.insert(pod.name.clone());
            disruption.workloads_and_budgets.extend(workload(pod));
            replicas = replicas.max(wanted_replicas(cluster, pod).unwrap_or(0));
            let budgets = selecting::<PodDisruptionBudget>(cluster, pod);
            for budget in budgets.into_iter().take(MAX_BUDGETS) {
                disruption
                    .workloads_and_budgets
                    .insert(format!("PodDisruptionBudget/{}", budget.name));
                if summary.is_ready && !pod.is_terminating() {
                    *paused_by_budget.entry(budget).or_default() += 1;
                }
            }
        }
        let shortfalls = paused_by_budget
            .into_iter()
            .filter_map(|(name, paused)| find_shortfall(cluster, name, paused, replicas));
        // Keep one shortfall, and prefer a temporary one (`false` sorts first), because the backup
        // waits only for a temporary shortfall.
        disruption.shortfall = shortfalls.min_by_key(|shortfall| shortfall.is_permanent);
        disruption
    }

    /// Whether the two backups must not run at once, because they pause different pods of the same
    /// workload or budget.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.claim.namespace == other.claim.namespace
            && self.pods != other.pods
            && !self
                .workloads_and_budgets
                .is_disjoint(&other.workloads_and_budgets)
    }
}

/// Names the pod's workload. The template hash is removed from the owner's name, so that all
/// ReplicaSets of one Deployment count as one workload.
fn workload(pod: &Meta) -> Option<String> {
    let owner = pod.controller()?;
    let hash = pod.labels.get("pod-template-hash");
    let name = hash.and_then(|hash| owner.name.strip_suffix(hash.as_str()));
    let name = name.unwrap_or(&owner.name);
    // 253 characters is the longest name that an object can have.
    Some(format!("{}/{name:.253}", owner.kind))
}

/// The `spec.replicas` of the pod's controller.
fn wanted_replicas(cluster: &Cluster, pod: &Meta) -> Option<i32> {
    let owner = cluster.by_uid(&pod.controller()?.uid)?;
    let replicas = caravel_codec::splice::find(&owner.json, &["spec", "replicas"])?;
    serde_json::from_slice(replicas).ok()
}

/// Returns a shortfall unless the budget `name` allows `paused` more disruptions. As for an
/// eviction, a budget whose status is out of date allows none. `replicas` is the workload's
/// `spec.replicas`. For one paused pod and `minAvailable: 2`:
///
/// ```text
/// replicas    ready    shortfall
/// 3           3        none
/// 3           2        temporary: the third pod may become ready
/// 2           2        permanent
/// ```
fn find_shortfall(
    cluster: &Cluster,
    name: ObjectName,
    paused: i32,
    replicas: i32,
) -> Option<Shortfall> {
    let Ok(Some(budget)) = cluster.get::<PodDisruptionBudget>(&name) else {
        return None;
    };
    let status = budget
        .status
        .as_ref()
        .filter(|status| status.observed_generation >= budget.metadata.generation);
    let allowed = status.and_then(|status| status.disruptions_allowed);
    if allowed.is_some_and(|allowed| allowed >= paused) {
        return None;
    }
    // Compute how many disruptions would be allowed if all pods were ready. `expectedPods` can be
    // too low while a pod is being replaced, which would make a temporary shortfall look permanent.
    // So count at least `replicas` pods.
    let max_disruptions = status.and_then(|status| {
        let all_pods = status.expected_pods?.max(replicas);
        all_pods.checked_sub(status.desired_healthy?)
    });
    Some(Shortfall {
        budget: name.name,
        is_permanent: max_disruptions.is_some_and(|max_disruptions| max_disruptions < paused),
    })
}
