//! Defaults and validation of MutatingAdmissionPolicies.

use caravel_api::FieldErrors;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicy, MutatingAdmissionPolicySpec, Mutation,
};

use super::expression::{Environment, Purpose};
use super::matching;
use super::policy::CommonFields;
use crate::groups::extension::blocking::blocking;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty};

impl Strategy for MutatingAdmissionPolicy {
    const TRACKS_GENERATION: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        default_if_empty(&mut spec.failure_policy, "Fail");
        spec.match_constraints
            .iter_mut()
            .for_each(matching::apply_defaults);
    }

    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        // Compiling CEL needs a large stack, and must not stall other async tasks.
        blocking(|| validate(&self.spec.clone().unwrap_or_default()))
    }
}

fn validate(spec: &MutatingAdmissionPolicySpec) -> FieldErrors {
    let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
    let common = CommonFields {
        failure_policy: spec.failure_policy.as_deref(),
        param_kind: spec.param_kind.as_ref(),
        constraints: spec.match_constraints.as_ref(),
        conditions: spec.match_conditions.as_deref(),
        variables: spec.variables.as_deref().unwrap_or_default(),
    };
    // The CEL environment has the declarations that the policy's expressions may use.
    let mut environment = common.validate(&mut errors, matching::MUTATING_OPERATIONS, &at);
    errors.one_of(
        &at.child("reinvocationPolicy"),
        spec.reinvocation_policy.as_deref(),
        &["IfNeeded", "Never"],
    );
    let mutations = spec.mutations.as_deref().unwrap_or_default();
    let at_mutations = at.child("mutations");
    if mutations.is_empty() {
        errors.required(&at_mutations, "mutations must contain at least one item");
    }
    for (index, mutation) in mutations.iter().enumerate() {
        validate_mutation(
            &mut errors,
            &mut environment,
            mutation,
            &at_mutations.index(index),
        );
    }
    errors.into_errors()
}

fn validate_mutation(
    errors: &mut ErrorList,
    environment: &mut Environment,
    mutation: &Mutation,
    at: &FieldPath,
) {
    let chosen = mutation.patch_type.as_str();
    let apply = mutation
        .apply_configuration
        .as_ref()
        .map(|apply| &apply.expression);
    let patch = mutation.json_patch.as_ref().map(|patch| &patch.expression);
    errors.one_of(
        &at.child("patchType"),
        Some(chosen),
        &["ApplyConfiguration", "JSONPatch"],
    );
    for (patch_type, field, source, purpose) in [
        (
            "ApplyConfiguration",
            "applyConfiguration",
            apply,
            Purpose::ApplyConfiguration,
        ),
        ("JSONPatch", "jsonPatch", patch, Purpose::JsonPatch),
    ] {
        let at = at.child(field);
        match (source, patch_type == chosen) {
            (Some(source), true) => {
                environment.validate(
                    errors,
                    source.as_deref().unwrap_or_default(),
                    purpose,
                    &at.child("expression"),
                );
            }
            (None, true) => {
                errors.required(&at, format!("must be specified when patchType is {chosen}"))
            }
            (Some(_), false) => errors.invalid_without_value(
                &at,
                format!("must not be specified when patchType is {chosen}"),
            ),
            (None, false) => {}
        }
    }
}
