//! Normalises and validates RuntimeClasses. Follows `pkg/apis/node/validation`.

use caravel_api::{FieldErrors, names};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::groups::core::pod::placement;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::node_labels;
use crate::{validation::labels, validation::quantities};

impl Strategy for RuntimeClass {
    const ALLOW_CREATE_ON_UPDATE: bool = true;

    fn normalise(&mut self) {
        if let Some(overhead) = &mut self.overhead {
            quantities::normalise(&mut overhead.pod_fixed);
        }
    }

    fn quantities(&self) -> Vec<&Quantity> {
        let Some(overhead) = &self.overhead else {
            return Vec::new();
        };
        let pod_fixed = overhead.pod_fixed.iter().flatten();
        pod_fixed.map(|(_, quantity)| quantity).collect()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let Some(scheduling) = &self.scheduling else {
            return Vec::new();
        };
        let selector = scheduling.node_selector.iter().flatten();
        selector
            .filter_map(|(key, _)| node_labels::deprecation(key))
            .map(|why| format!("scheduling.nodeSelector: {why}"))
            .collect()
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        for why in names::dns_label(&self.handler) {
            errors.invalid(
                &FieldPath::Root.child("handler"),
                self.handler.as_str(),
                why,
            );
        }
        if let Some(overhead) = &self.overhead {
            let at = FieldPath::Root.child("overhead");
            // The overhead is validated like a container's limits.
            let (requests, is_pod_level) = (None, false);
            quantities::validate_requirements(
                &mut errors,
                overhead.pod_fixed.as_ref(),
                requests,
                is_pod_level,
                &at,
            );
        }
        if let Some(scheduling) = &self.scheduling {
            let at = FieldPath::Root.child("scheduling");
            if let Some(selector) = &scheduling.node_selector {
                labels::validate(&mut errors, selector, &at.child("nodeSelector"));
            }
            let tolerations = scheduling.tolerations.as_deref().unwrap_or_default();
            placement::validate_tolerations(&mut errors, tolerations, &at.child("tolerations"));
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut error_list = ErrorList::new();
        error_list.immutable(
            &FieldPath::Root.child("handler"),
            &self.handler,
            &old.handler,
        );
        let mut errors = error_list.into_errors();
        errors.extend(self.validate());
        errors
    }
}
