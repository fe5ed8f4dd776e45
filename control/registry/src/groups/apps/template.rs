//! Validates a workload's selector and pod template. The selector must match the template's labels.
//!
//! Follows `ValidatePodTemplateSpecForReplicaSet` of `pkg/apis/apps/validation`.

use caravel_codec::tape::Tape;
use caravel_schema::Schema;
use caravel_schema::equality::{Quantities, equal};
use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::json;

use crate::groups::core::pod::spec;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::labels;

/// Whether two templates have semantically equal pod specs. For example, the quantities `1Gi` and
/// `1024Mi` are equal.
pub fn same_spec(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    fn images(spec: &PodSpec) -> impl Iterator<Item = &Option<String>> {
        spec.containers.iter().map(|container| &container.image)
    }
    match (&a.spec, &b.spec) {
        // Two revisions of a workload usually differ in an image. Encoding the specs is slow, so
        // they are encoded and compared semantically only if their images are the same.
        (Some(a), Some(b)) if a != b && images(a).eq(images(b)) => are_semantically_equal(a, b),
        (a, b) => a == b,
    }
}

fn are_semantically_equal(a: &PodSpec, b: &PodSpec) -> bool {
    let (a_json, b_json) = (caravel_codec::to_vec(a), caravel_codec::to_vec(b));
    let ty = Schema::get().of("io.k8s.api.core.v1.PodSpec");
    // A `Tape` is a parsed view of JSON bytes.
    let (Some(a_tape), Some(b_tape)) = (Tape::new(&a_json), Tape::new(&b_json)) else {
        return false;
    };
    equal(a_tape.root(), b_tape.root(), ty, Quantities::ByValue)
}

/// Validates a selector and a template. `at` is the path of the workload's spec.
pub fn validate(
    errors: &mut ErrorList,
    selector: &LabelSelector,
    template: Option<&PodTemplateSpec>,
    at: &FieldPath,
) {
    let selector_at = at.child("selector");
    // Upstream distinguishes a missing selector from an empty one. The Rust type cannot, so both
    // are reported as missing, which is the common mistake.
    let is_selector_missing = labels::is_empty(selector);
    if is_selector_missing {
        errors.required(&selector_at, "");
    }
    let earlier_errors = errors.len();
    labels::validate_selector(errors, selector, &selector_at);
    let is_selector_valid = errors.len() == earlier_errors;

    let template_at = at.child("template");
    let Some(template) = template else {
        errors.required(&template_at, "");
        return;
    };
    let template_labels = template
        .metadata
        .as_ref()
        .and_then(|meta| meta.labels.as_ref());
    if is_selector_missing || (is_selector_valid && !labels::selects(selector, template_labels)) {
        errors.invalid(
            &template_at.child("metadata").child("labels"),
            json!(template_labels),
            "`selector` does not match template `labels`",
        );
    }
    spec::validate_template(errors, template, &template_at);
    if let Some(pod_spec) = &template.spec {
        validate_runs_forever(errors, pod_spec, &template_at.child("spec"));
    }
}

/// Rejects the settings that would let a workload's pod terminate. `at` is the pod spec's path.
fn validate_runs_forever(errors: &mut ErrorList, pod_spec: &PodSpec, at: &FieldPath) {
    let policy = pod_spec.restart_policy.as_deref().unwrap_or_default();
    // An unknown policy is reported by `validate_template` instead.
    if policy != "Always" && spec::RESTART_POLICIES.contains(&policy) {
        errors.not_supported(&at.child("restartPolicy"), policy, &["Always"]);
    }
    if pod_spec.active_deadline_seconds.is_some() {
        errors.forbidden(
            &at.child("activeDeadlineSeconds"),
            "activeDeadlineSeconds in ReplicaSet is not Supported",
        );
    }
}
