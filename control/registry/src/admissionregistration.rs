//! Admission webhooks and admission policies. Writes are refused: nothing would enforce them.

use caravel_api::FieldErrors;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, MutatingWebhookConfiguration,
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration,
};

use crate::resource::{Resource, Typed};
use crate::strategy::Strategy;

/// The kinds that have rules here.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<MutatingAdmissionPolicy>::NEW,
    &Typed::<MutatingAdmissionPolicyBinding>::NEW,
    &Typed::<MutatingWebhookConfiguration>::NEW,
    &Typed::<ValidatingAdmissionPolicy>::NEW,
    &Typed::<ValidatingAdmissionPolicyBinding>::NEW,
    &Typed::<ValidatingWebhookConfiguration>::NEW,
];

impl Strategy for MutatingAdmissionPolicy {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("MutatingAdmissionPolicy")
    }
}

impl Strategy for MutatingAdmissionPolicyBinding {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("MutatingAdmissionPolicyBinding")
    }
}

impl Strategy for MutatingWebhookConfiguration {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("MutatingWebhookConfiguration")
    }
}

impl Strategy for ValidatingAdmissionPolicy {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("ValidatingAdmissionPolicy")
    }
}

impl Strategy for ValidatingAdmissionPolicyBinding {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("ValidatingAdmissionPolicyBinding")
    }
}

impl Strategy for ValidatingWebhookConfiguration {
    fn validate(&self) -> FieldErrors {
        crate::unserved::refusal("ValidatingWebhookConfiguration")
    }
}
