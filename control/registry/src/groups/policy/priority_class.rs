//! PriorityClasses. Follows `pkg/apis/scheduling/validation`.

use caravel_api::{FieldErrors, ObjectMetaExt};
use caravel_pod::spec::CRITICAL;
use k8s_openapi::api::scheduling::v1::PriorityClass;

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, omit_empty};

/// The classes that every cluster has.
pub const SYSTEM: [(&str, i32); 2] = [
    ("system-cluster-critical", CRITICAL),
    ("system-node-critical", CRITICAL + 1000),
];
const MAX_USER_PRIORITY: i32 = 1_000_000_000;

impl Strategy for PriorityClass {
    const TRACKS_GENERATION: bool = true;

    fn normalise(&mut self) {
        omit_empty(&mut self.global_default);
        omit_empty(&mut self.description);
    }

    fn apply_defaults(&mut self) {
        self.value.get_or_insert(0);
        default_if_empty(&mut self.preemption_policy, "PreemptLowerPriority");
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let (name, value) = (self.metadata.name(), self.value.unwrap_or(0));
        if name.starts_with("system-") {
            if !SYSTEM.contains(&(name, value)) || self.global_default == Some(true) {
                errors.forbidden(
                    &FieldPath::Root.child("metadata").child("name"),
                    "priority class names with 'system-' prefix are reserved for system use only",
                );
            }
        } else if value > MAX_USER_PRIORITY {
            errors.forbidden(
                &FieldPath::Root.child("value"),
                format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}"),
            );
        }
        errors.one_of(
            &FieldPath::Root.child("preemptionPolicy"),
            self.preemption_policy.as_deref(),
            &["Never", "PreemptLowerPriority"],
        );
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        if self.value != old.value {
            errors.forbidden(
                &FieldPath::Root.child("value"),
                "may not be changed in an update.",
            );
        }
        errors.immutable(
            &FieldPath::Root.child("preemptionPolicy"),
            &self.preemption_policy,
            &old.preemption_policy,
        );
        if errors.is_empty() {
            self.validate()
        } else {
            errors.into_errors()
        }
    }
}
