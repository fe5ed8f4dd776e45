//! Defaults and validation of PodTemplates.
//!
//! Follows `pkg/registry/core/podtemplate/strategy.go`.

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::PodTemplate;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::pod;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};

impl Strategy for PodTemplate {
    const RETURN_DELETED_OBJECT: bool = true;
    const TRACKS_GENERATION: bool = true;

    fn quantities(&self) -> Vec<&Quantity> {
        let pod = self
            .template
            .as_ref()
            .and_then(|template| template.spec.as_ref());
        pod.map(pod::normalise::quantities).unwrap_or_default()
    }

    fn normalise(&mut self) {
        pod::normalise::template(self.template.get_or_insert_default());
    }

    fn apply_defaults(&mut self) {
        pod::defaults::template(self.template.get_or_insert_default());
    }

    fn increments_generation(&self, old: &Self) -> bool {
        self.template != old.template
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let template = self.template.clone().unwrap_or_default();
        pod::spec::validate_template(&mut errors, &template, &FieldPath::Root.child("template"));
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let at = FieldPath::Root.child("template");
        let pod = self
            .template
            .as_ref()
            .and_then(|template| template.spec.as_ref());
        pod.map(|pod| pod::warnings::of_spec(pod, &at.child("spec")))
            .unwrap_or_default()
    }
}
