//! Counts how many more pods each PodDisruptionBudget allows to be preempted.
//!
//! Upstream: `filterPodsWithPDBViolation`. Unlike in upstream, a budget with an empty selector
//! covers all pods of its namespace, as it does for evictions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::{Meta, ObjectName};
use caravel_controllers::cluster::Cluster;
use caravel_controllers::query::selectors::selecting;
use caravel_store::Snapshot;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::cache::pod_info::PodInfo;

/// The disruptions that PodDisruptionBudgets still allow. Only the budgets that select a possible victim are read.
#[derive(Default)]
pub struct Budgets {
    /// The snapshot to read the budgets from. Without one, there are no budgets.
    cluster: Option<Cluster>,
    /// For each budget, the names of the preempted pods whose deletion is still being written. The
    /// budget's status does not count those pods yet.
    spent: BTreeMap<ObjectName, BTreeSet<String>>,
}

impl Budgets {
    pub fn read(snapshot: &Snapshot) -> Budgets {
        Budgets {
            cluster: Some(snapshot.clone().into()),
            spent: BTreeMap::new(),
        }
    }

    /// The budgets that deleting the pod would count against, each with its `disruptionsAllowed`. A
    /// budget that has already counted this pod as disrupted is left out.
    fn covering(&self, pod: &PodInfo) -> Vec<(ObjectName, i32)> {
        let Some(cluster) = self.cluster.as_ref().filter(|_| !pod.terminating) else {
            return Vec::new();
        };
        let meta = Meta {
            namespace: pod.name.namespace.clone(),
            labels: (*pod.labels).clone().into(),
            ..Meta::default()
        };
        let with_allowed_disruptions = |name: ObjectName| {
            let Ok(Some(budget)) = cluster.get::<PodDisruptionBudget>(&name) else {
                return None;
            };
            let status = budget.status.as_ref();
            let disrupted = status.and_then(|status| status.disrupted_pods.as_ref());
            let is_counted = disrupted.is_some_and(|pods| pods.contains_key(&pod.name.name))
                || self
                    .spent
                    .get(&name)
                    .is_some_and(|pods| pods.contains(&pod.name.name));
            let allowed = status.and_then(|status| status.disruptions_allowed);
            (!is_counted).then(|| (name, allowed.unwrap_or(0)))
        };
        let names = selecting::<PodDisruptionBudget>(cluster, &meta);
        names
            .into_iter()
            .filter_map(with_allowed_disruptions)
            .collect()
    }

    /// Accounts for a victim whose deletion is still being written.
    pub fn spend(&mut self, victim: &PodInfo) {
        for (budget, _) in self.covering(victim) {
            self.spent
                .entry(budget)
                .or_default()
                .insert(victim.name.name.clone());
        }
    }

    /// Assumes that `pods` are deleted in order, and returns for each pod whether its deletion
    /// violates a budget.
    pub fn violations(&self, pods: &[Arc<PodInfo>]) -> Vec<bool> {
        let mut disruptions = BTreeMap::<ObjectName, usize>::new();
        let count_deletion = |pod: &Arc<PodInfo>| {
            let mut violates = false;
            for (budget, allowed) in self.covering(pod) {
                let spent = self.spent.get(&budget).map_or(0, BTreeSet::len);
                let count = disruptions.entry(budget).or_insert(spent);
                *count += 1;
                violates |= *count > usize::try_from(allowed).unwrap_or(0);
            }
            violates
        };
        pods.iter().map(count_deletion).collect()
    }
}
