//! Webhook configurations, admission policies and their bindings. Follows `pkg/apis/admissionregistration`.

use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, MutatingWebhookConfiguration,
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration,
};

use crate::resource::{Resource, Typed};

mod binding;
pub mod client_config;
pub mod expression;
mod matching;
mod mutating_policy;
mod policy;
pub mod type_check;
mod validating_policy;
pub mod webhook;

#[cfg(test)]
mod tests;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<MutatingWebhookConfiguration>::NEW,
    &Typed::<ValidatingWebhookConfiguration>::NEW,
    &Typed::<ValidatingAdmissionPolicy>::NEW,
    &Typed::<ValidatingAdmissionPolicyBinding>::NEW,
    &Typed::<MutatingAdmissionPolicy>::NEW,
    &Typed::<MutatingAdmissionPolicyBinding>::NEW,
];
