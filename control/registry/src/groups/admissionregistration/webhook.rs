//! Defaults and validation of MutatingWebhookConfigurations and ValidatingWebhookConfigurations.

use std::collections::BTreeSet;

use caravel_api::FieldErrors;
use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, MutatingWebhook, MutatingWebhookConfiguration, NamedRuleWithOperations,
    ValidatingWebhookConfiguration,
};

use super::{client_config, matching};
use crate::groups::extension::blocking::blocking;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, omit_empty};
use crate::validation::names;

/// The defaults of the fields that both types of webhook have.
macro_rules! apply_defaults {
    ($hook:expr) => {
        default_if_empty(&mut $hook.failure_policy, "Fail");
        default_if_empty(&mut $hook.match_policy, "Equivalent");
        $hook.namespace_selector.get_or_insert_default();
        $hook.object_selector.get_or_insert_default();
        $hook.timeout_seconds.get_or_insert(10);
        omit_empty(&mut $hook.client_config.ca_bundle);
        if let Some(service) = &mut $hook.client_config.service {
            service.port.get_or_insert(443);
        }
        for rule in $hook.rules.iter_mut().flatten() {
            default_if_empty(&mut rule.scope, "*");
        }
    };
}

impl Strategy for MutatingWebhookConfiguration {
    const TRACKS_GENERATION: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn apply_defaults(&mut self) {
        for hook in self.webhooks.iter_mut().flatten() {
            apply_defaults!(hook);
            default_if_empty(&mut hook.reinvocation_policy, "Never");
        }
    }

    fn increments_generation(&self, old: &Self) -> bool {
        self.webhooks != old.webhooks
    }

    fn validate(&self) -> FieldErrors {
        // Compiling CEL is slow and needs a large stack, which `blocking` provides.
        blocking(|| validate(self.webhooks.as_deref().unwrap_or_default()))
    }
}

impl Strategy for ValidatingWebhookConfiguration {
    const TRACKS_GENERATION: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn apply_defaults(&mut self) {
        for hook in self.webhooks.iter_mut().flatten() {
            apply_defaults!(hook);
        }
    }

    fn increments_generation(&self, old: &Self) -> bool {
        self.webhooks != old.webhooks
    }

    fn validate(&self) -> FieldErrors {
        blocking(|| validate(&validating(self)))
    }
}

/// Converts validating webhooks to `MutatingWebhook`, which has all their fields, so that both
/// types can share code.
pub fn validating(configuration: &ValidatingWebhookConfiguration) -> Vec<MutatingWebhook> {
    let hooks = configuration.webhooks.iter().flatten().cloned();
    let hooks = hooks.map(|hook| MutatingWebhook {
        admission_review_versions: hook.admission_review_versions,
        client_config: hook.client_config,
        failure_policy: hook.failure_policy,
        match_conditions: hook.match_conditions,
        match_policy: hook.match_policy,
        name: hook.name,
        namespace_selector: hook.namespace_selector,
        object_selector: hook.object_selector,
        reinvocation_policy: None,
        rules: hook.rules,
        side_effects: hook.side_effects,
        timeout_seconds: hook.timeout_seconds,
    });
    hooks.collect()
}

/// A webhook's rules and selectors in the form that admission policies use.
pub fn match_resources(hook: &MutatingWebhook) -> MatchResources {
    let rules = hook.rules.iter().flatten().cloned();
    let rules = rules.map(|rule| NamedRuleWithOperations {
        api_groups: rule.api_groups,
        api_versions: rule.api_versions,
        operations: rule.operations,
        resource_names: None,
        resources: rule.resources,
        scope: rule.scope,
    });
    MatchResources {
        exclude_resource_rules: None,
        match_policy: hook.match_policy.clone(),
        namespace_selector: hook.namespace_selector.clone(),
        object_selector: hook.object_selector.clone(),
        resource_rules: Some(rules.collect()),
    }
}

fn validate(hooks: &[MutatingWebhook]) -> FieldErrors {
    let (mut errors, mut seen) = (ErrorList::new(), BTreeSet::new());
    let list = FieldPath::Root.child("webhooks");
    for (index, hook) in hooks.iter().enumerate() {
        let (at, name) = (list.index(index), hook.name.as_str());
        let name_at = at.child("name");
        if name.is_empty() {
            errors.required(&name_at, "");
        } else if !seen.insert(name) {
            errors.duplicate(&name_at, name);
        } else if name.split('.').count() < 3 {
            errors.invalid(
                &name_at,
                name,
                "should be a domain with at least three segments separated by dots",
            );
        } else {
            errors.report_problems(&name_at, name, names::dns_subdomain(name));
        }
        validate_webhook(&mut errors, hook, &at);
    }
    errors.into_errors()
}

fn validate_webhook(errors: &mut ErrorList, hook: &MutatingWebhook, at: &FieldPath) {
    matching::validate(
        errors,
        &match_resources(hook),
        "rules",
        matching::OPERATIONS,
        at,
    );
    let has_params = false;
    matching::conditions(errors, hook.match_conditions.as_deref(), has_params, at);
    errors.one_of(
        &at.child("failurePolicy"),
        hook.failure_policy.as_deref(),
        &["Fail", "Ignore"],
    );
    match hook.side_effects.as_str() {
        "" => errors.required(
            &at.child("sideEffects"),
            "must specify one of None, NoneOnDryRun",
        ),
        given => errors.one_of(
            &at.child("sideEffects"),
            Some(given),
            &["None", "NoneOnDryRun"],
        ),
    }
    if let Some(seconds) = hook
        .timeout_seconds
        .filter(|seconds| !(1..=30).contains(seconds))
    {
        errors.invalid(
            &at.child("timeoutSeconds"),
            seconds,
            "the timeout value must be between 1 and 30 seconds",
        );
    }
    if let Some(policy) = &hook.reinvocation_policy {
        errors.one_of(
            &at.child("reinvocationPolicy"),
            Some(policy),
            &["IfNeeded", "Never"],
        );
    }
    client_config::validate(errors, &hook.client_config, &at.child("clientConfig"));
    client_config::review_versions(
        errors,
        &hook.admission_review_versions,
        &at.child("admissionReviewVersions"),
    );
}
