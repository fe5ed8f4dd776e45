//! Validation of Leases.
//!
//! Follows `pkg/apis/coordination/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::coordination::v1::Lease;

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

impl Strategy for Lease {
    const ALLOW_CREATE_ON_UPDATE: bool = true;
    /// An update without a resourceVersion could take the Lease from a holder that the client has
    /// not seen.
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let Some(spec) = &self.spec else {
            return errors.into_errors();
        };
        let at = FieldPath::Root.child("spec");
        if let Some(seconds) = spec.lease_duration_seconds.filter(|seconds| *seconds <= 0) {
            errors.invalid(
                &at.child("leaseDurationSeconds"),
                seconds,
                "must be greater than 0",
            );
        }
        if let Some(count) = spec.lease_transitions {
            errors.not_negative(&at.child("leaseTransitions"), i64::from(count));
        }
        match spec.strategy.as_deref() {
            None if spec
                .preferred_holder
                .as_ref()
                .is_some_and(|holder| !holder.is_empty()) =>
            {
                errors.forbidden(
                    &at.child("preferredHolder"),
                    "may only be specified when `strategy` is defined",
                );
            }
            None | Some("OldestEmulationVersion") => {}
            // A custom strategy must be a qualified name.
            Some(strategy) if strategy.contains('/') => {
                errors.report_problems(
                    &at.child("strategy"),
                    strategy,
                    names::qualified_name(strategy),
                );
            }
            Some(strategy) => {
                errors.not_supported(&at.child("strategy"), strategy, &["OldestEmulationVersion"])
            }
        }
        errors.into_errors()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_duration_must_be_positive_and_the_transitions_not_negative() {
        // `want` is the error message, or `[]` if there is no error.
        for (spec, want) in [
            (
                json!({"leaseDurationSeconds": 40, "holderIdentity": "n"}),
                "[]",
            ),
            (
                json!({"leaseDurationSeconds": 0}),
                "spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0",
            ),
            (
                json!({"leaseTransitions": -1}),
                "spec.leaseTransitions: Invalid value: -1: must be greater than or equal to 0",
            ),
        ] {
            let lease: Lease = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(lease.validate().message(), want);
        }
    }
}
