//! Checks the annotation with which a pod opts in to *fencing*: its node stops it when the node
//! cannot renew its Lease, and the leader then replaces it (ADR 90).

use super::pod::is_workload_controller;
use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, FieldError, FieldErrors, Path};
use caravel_pod::fencing::{ANNOTATION, LEASE, is_requested};
use caravel_registry::{Object, support};
use k8s_openapi::api::core::v1::Pod;

pub(crate) fn validate(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let target = write.target;
    let (Some(new), Some(template)) = (object.as_deref(), support::pod_in(&target.resource_type))
    else {
        return Ok(());
    };
    // A subresource cannot change a template.
    if !template.is_empty() && !target.subresource.is_empty() {
        return Ok(());
    }
    let Some(value) = annotation(new, template) else {
        return Ok(());
    };
    if old.and_then(|old| annotation(old, template)).as_ref() == Some(&value) {
        return Ok(());
    }
    let steps = format!("{template}/metadata/annotations");
    let path = Path::new(&format!("{}[{ANNOTATION}]", steps[1..].replace('/', ".")));
    // A controller only copies a stored template, and a node only mirrors a pod that already runs.
    let is_copy = is_workload_controller(write.user) || write.user.as_node().is_some();
    let error = if value != LEASE && !is_copy {
        FieldError::not_supported(&path, value, &[LEASE])
    } else if new.typed().is_some_and(is_requested)
        && old
            .and_then(|old| old.typed())
            .is_some_and(may_run_unreported)
    {
        // The leader replaces a fenced pod without a `startTime` as one that has never started.
        FieldError::forbidden(
            &path,
            "may not be added between a pod's binding and its node's first report of it",
        )
    } else {
        return Ok(());
    };
    let errors = FieldErrors(vec![error]);
    Err(ApiError::invalid(
        &target.resource_type,
        &target.name,
        &errors,
    ))
}

/// The annotation of the pod or pod template at the JSON pointer `template`.
fn annotation(object: &dyn Object, template: &str) -> Option<String> {
    if template.is_empty() {
        return object.meta().annotations.as_ref()?.get(ANNOTATION).cloned();
    }
    let object = object.to_value();
    let value = object.pointer(template)?["metadata"]["annotations"][ANNOTATION].as_str();
    value.map(str::to_owned)
}

fn may_run_unreported(pod: &Pod) -> bool {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    let start_time = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    node.is_some_and(|node| !node.is_empty()) && start_time.is_none()
}
