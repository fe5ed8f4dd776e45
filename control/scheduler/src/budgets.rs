//! How many more pods each PodDisruptionBudget allows to be preempted.
//!
//! Upstream: `filterPodsWithPDBViolation`. An empty selector selects the whole namespace here, as it does for evictions.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::selector::Selector;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::lookup::Lookup;
use crate::pod::PodView;

struct Budget {
    namespace: String,
    selector: Selector,
    allowed: i32,
    /// Pods that `allowed` accounts for already.
    disrupted: BTreeSet<String>,
}

impl Budget {
    fn covers(&self, pod: &PodView) -> bool {
        !pod.terminating
            && pod.name.namespace == self.namespace
            && self.selector.matches(&pod.labels)
            && !self.disrupted.contains(&pod.name.name)
    }
}

#[derive(Default)]
pub struct Budgets(Vec<Budget>);

impl Budgets {
    pub fn read(objects: &impl Lookup) -> Budgets {
        let read = |budget: Arc<PodDisruptionBudget>| {
            let selector = budget.spec.as_ref()?.selector.as_ref()?;
            let status = budget.status.clone().unwrap_or_default();
            Some(Budget {
                namespace: budget.metadata.namespace.clone()?,
                selector: Selector::from_label_selector(Some(selector)).ok()?,
                allowed: status.disruptions_allowed.unwrap_or(0),
                disrupted: status
                    .disrupted_pods
                    .unwrap_or_default()
                    .into_keys()
                    .collect(),
            })
        };
        Budgets(objects.all(None).flatten().filter_map(read).collect())
    }

    /// Accounts for a victim whose deletion is still being written.
    pub fn spend(&mut self, victim: &PodView) {
        for budget in self.0.iter_mut().filter(|budget| budget.covers(victim)) {
            budget.allowed = budget.allowed.saturating_sub(1);
            budget.disrupted.insert(victim.name.name.clone());
        }
    }

    /// For each pod, whether deleting it after those before it violates a budget.
    pub fn violations(&self, pods: &[Arc<PodView>]) -> Vec<bool> {
        let mut violates = vec![false; pods.len()];
        for budget in &self.0 {
            let covered = pods
                .iter()
                .zip(&mut violates)
                .filter(|(pod, _)| budget.covers(pod));
            for (_, violates) in covered.skip(usize::try_from(budget.allowed).unwrap_or(0)) {
                *violates = true;
            }
        }
        violates
    }
}
