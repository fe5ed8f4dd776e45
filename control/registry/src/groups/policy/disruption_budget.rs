//! Prepares and validates PodDisruptionBudgets. Follows Kubernetes' `pkg/apis/policy/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};

use crate::groups::apps::amount::{at_most_100_percent, count_or_percent};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::labels;

impl Strategy for PodDisruptionBudget {
    const TRACKS_GENERATION: bool = true;
    const ALLOW_UNQUALIFIED_FINALIZERS: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn prepare_create(&mut self) {
        self.status = Some(PodDisruptionBudgetStatus {
            current_healthy: Some(0),
            desired_healthy: Some(0),
            disruptions_allowed: Some(0),
            expected_pods: Some(0),
            ..PodDisruptionBudgetStatus::default()
        });
    }

    standard_methods!(prepare_update, prepare_status, increments_generation);

    fn validate(&self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        let spec = self.spec.clone().unwrap_or_default();
        if spec.min_available.is_some() && spec.max_unavailable.is_some() {
            errors.invalid_without_value(&at, "minAvailable and maxUnavailable cannot be both set");
        }
        for (name, amount) in [
            ("minAvailable", &spec.min_available),
            ("maxUnavailable", &spec.max_unavailable),
        ] {
            if let Some(amount) = amount {
                count_or_percent(&mut errors, amount, &at.child(name));
                at_most_100_percent(&mut errors, amount, &at.child(name));
            }
        }
        if let Some(selector) = &spec.selector {
            labels::validate_selector(&mut errors, selector, &at.child("selector"));
        }
        if let policy @ Some(_) = spec.unhealthy_pod_eviction_policy.as_deref() {
            errors.one_of(
                &at.child("unhealthyPodEvictionPolicy"),
                policy,
                &["AlwaysAllow", "IfHealthyBudget"],
            );
        }
        errors.into_errors()
    }
}
