//! ControllerRevisions, which store the past templates of a DaemonSet or StatefulSet.
//!
//! Follows `pkg/registry/apps/controllerrevision` and `ValidateControllerRevision` of
//! `pkg/apis/apps/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::apps::v1::ControllerRevision;

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};

impl Strategy for ControllerRevision {
    fn normalise(&mut self) {
        self.revision.get_or_insert(0);
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        if self.data.0.is_null() {
            errors.required(&FieldPath::Root.child("data"), "data is mandatory");
        }
        errors.not_negative(
            &FieldPath::Root.child("revision"),
            self.revision.unwrap_or(0),
        );
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut error_list = ErrorList::new();
        error_list.immutable(&FieldPath::Root.child("data"), &self.data, &old.data);
        let mut errors = self.validate();
        errors.extend(error_list.into_errors());
        errors
    }
}
