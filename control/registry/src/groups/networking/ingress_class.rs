//! Defaults and validation of IngressClasses. Follows `pkg/apis/networking/validation`.

use caravel_api::{FieldErrors, names};
use k8s_openapi::api::networking::v1::IngressClass;

use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, non_empty};

const MAX_CONTROLLER_LENGTH: usize = 250;

fn controller(class: &IngressClass) -> &str {
    let spec = class.spec.as_ref();
    spec.and_then(|spec| non_empty(&spec.controller))
        .unwrap_or_default()
}

impl Strategy for IngressClass {
    const TRACKS_GENERATION: bool = true;

    fn apply_defaults(&mut self) {
        if let Some(parameters) = &mut self.spec.get_or_insert_default().parameters {
            default_if_empty(&mut parameters.scope, "Cluster");
        }
    }

    // Any change of the spec increments the generation.
    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let (mut errors, spec) = (ErrorList::new(), FieldPath::Root.child("spec"));
        let (controller, at) = (controller(self), spec.child("controller"));
        match controller.split_once('/') {
            _ if controller.is_empty() => errors.required(&at, ""),
            _ if controller.len() > MAX_CONTROLLER_LENGTH => {
                errors.too_long(&at, MAX_CONTROLLER_LENGTH)
            }
            Some((domain, path)) if !path.is_empty() => {
                errors.report_problems(&at, domain, names::dns_subdomain(domain))
            }
            _ => errors.invalid(
                &at,
                controller,
                "must be a domain-prefixed path (such as \"acme.io/foo\")",
            ),
        }
        if let Some(parameters) = self.spec.as_ref().and_then(|spec| spec.parameters.as_ref()) {
            let at = spec.child("parameters");
            for (field, text) in [("kind", &parameters.kind), ("name", &parameters.name)] {
                if text.is_empty() {
                    errors.required(&at.child(field), "");
                }
            }
            errors.one_of(
                &at.child("scope"),
                parameters.scope.as_deref(),
                &["Cluster", "Namespace"],
            );
            let at = at.child("namespace");
            match (parameters.scope.as_deref(), &parameters.namespace) {
                (Some("Namespace"), None) => {
                    errors.required(&at, "`parameters.scope` is set to 'Namespace'")
                }
                (Some("Cluster"), Some(_)) => {
                    errors.forbidden(&at, "`parameters.scope` is set to 'Cluster'")
                }
                _ => {}
            }
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut error_list = ErrorList::new();
        error_list.immutable(
            &FieldPath::Root.child("spec").child("controller"),
            &controller(self),
            &controller(old),
        );
        let mut errors = error_list.into_errors();
        errors.extend(self.validate());
        errors
    }
}
