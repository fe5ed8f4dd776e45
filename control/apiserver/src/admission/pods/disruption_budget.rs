//! Checks an eviction against the pod's PodDisruptionBudget, and decrements the budget's
//! `disruptionsAllowed` in the transaction that deletes the pod.
//! Upstream: pkg/registry/core/pod/storage/eviction.go.

use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, ObjectMetaExt, Selector};
use caravel_pod::status::{is_active, is_ready, phase};
use caravel_store::{Index, label_term, required_terms};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::StatusCause;

/// The index key of a budget whose selector requires no label value. Every eviction in its
/// namespace must check such a budget.
const ANY_POD: &str = "";

/// Finds budgets by a pod's labels. A budget is indexed by one requirement of its selector. For
/// example, `app in (web, db)` gives the index keys (*terms*) `app=web` and `app=db`. A pod has
/// only one value for `app`, so looking up all its labels finds no budget twice.
static BY_SELECTOR: Index<PodDisruptionBudget> = Index::of_entry(|entry| {
    let budget = entry.decode::<PodDisruptionBudget>().ok();
    let terms = budget.and_then(|budget| required_terms(&selector(&budget)).pop());
    terms.unwrap_or_else(|| vec![ANY_POD.to_owned()])
});

fn selector(budget: &PodDisruptionBudget) -> Selector {
    let written = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    Selector::from_label_selector(written).unwrap_or_else(|_| Selector::nothing())
}

pub(crate) fn charge_eviction(
    write: &mut Admission<'_>,
    _: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let evicted = old
        .filter(|_| write.target.subresource == "eviction")
        .and_then(|old| old.typed::<Pod>());
    // A pod that is pending, finished or already terminating is evicted without a check.
    let Some(pod) = evicted.filter(|pod| is_active(pod) && phase(pod) != "Pending") else {
        return Ok(());
    };
    // Find the budgets that select the pod. The index only narrows down the candidates.
    let labels = pod.metadata.labels.clone().unwrap_or_default();
    let terms = labels.iter().map(|(key, value)| label_term(key, value));
    let namespace = Some(write.target.namespace.as_str());
    let mut budgets = Vec::new();
    for term in terms.chain([ANY_POD.to_owned()]) {
        for entry in write.snapshot.lookup(&BY_SELECTOR, namespace, &term) {
            let budget = entry
                .decode::<PodDisruptionBudget>()
                .map_err(ApiError::internal)?;
            if selector(&budget).matches(&labels) {
                budgets.push(budget);
            }
        }
    }
    let mut budget = match &budgets[..] {
        [] => return Ok(()),
        [one] => (**one).clone(),
        _ => {
            return Err(ApiError::new(
                500,
                "",
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
            ));
        }
    };
    let name = budget.metadata.name();
    let status = budget.status.get_or_insert_default();
    let [healthy, desired, allowed] = [
        status.current_healthy,
        status.desired_healthy,
        status.disruptions_allowed,
    ]
    .map(Option::unwrap_or_default);
    let policy = budget
        .spec
        .as_ref()
        .and_then(|spec| spec.unhealthy_pod_eviction_policy.as_deref());
    // A pod that is not ready can be evicted without a charge, if the policy always allows that or
    // the application has enough healthy pods.
    let has_enough_healthy = healthy >= desired && desired > 0;
    if !is_ready(pod) && (policy == Some("AlwaysAllow") || has_enough_healthy) {
        return Ok(());
    }
    let mut conditions = status.conditions.iter().flatten();
    if allowed <= 0
        && let Some(failure) = conditions.find(|condition| condition.reason == "SyncFailed")
    {
        return Err(refusal(format!(
            "The disruption budget {name} does not allow evicting pods currently because it failed sync: {}",
            failure.message
        )));
    }
    if status.observed_generation < budget.metadata.generation {
        return Err(refusal(format!(
            "The disruption budget {name} is still being processed by the server."
        )));
    }
    if allowed <= 0 {
        return Err(refusal(format!(
            "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently"
        )));
    }
    status.disruptions_allowed = Some(allowed - 1);
    let healthy_evicted = if is_ready(pod) { 1 } else { 0 };
    status.current_healthy = Some(healthy.saturating_sub(healthy_evicted));
    // The transaction fails if the budget has changed meanwhile.
    write.add_to_transaction(&budget)
}

fn refusal(why: String) -> ApiError {
    let mut error = ApiError::new(
        429,
        "TooManyRequests",
        "Cannot evict pod as it would violate the pod's disruption budget.",
    );
    error.details.get_or_insert_default().causes = Some(vec![StatusCause {
        reason: Some("DisruptionBudget".into()),
        message: Some(why),
        field: None,
    }]);
    error
}
