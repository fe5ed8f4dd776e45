//! Maintains the annotation that marks a workload as scaled to zero by its autoscaler, and not by a person (ADR 62).
//!
//! An autoscaler may access only the `scale` subresource, so the annotation is copied between the Scale and the workload.

use caravel_api::storage::annotation;
use caravel_registry::{AUTOSCALED_TO_ZERO, Object};
use serde_json::Value;

use super::Target;
use crate::encoding::scale;

/// Sets or removes the annotation of `to`, so that it agrees with `from`.
pub(crate) fn copy(from: &Value, to: &mut Value) {
    if from["metadata"]["annotations"][AUTOSCALED_TO_ZERO] == "true" {
        to["metadata"]["annotations"][AUTOSCALED_TO_ZERO] = "true".into();
    } else if let Some(Value::Object(annotations)) = to.pointer_mut("/metadata/annotations")
        && annotations.remove(AUTOSCALED_TO_ZERO).is_some()
        && annotations.is_empty()
        && let Some(metadata) = to["metadata"].as_object_mut()
    {
        metadata.remove("annotations");
    }
}

/// Removes the annotation from a workload that has replicas again. Otherwise, if a person later
/// scaled the workload to zero, the autoscaler would seem to have done it. `target` is the resource
/// and subresource of the write.
pub(super) fn expire(target: &Target, new: &mut dyn Object, old: &dyn Object) {
    let resource_type = &target.resource_type;
    let is_stale = |object: &dyn Object| {
        annotation(object.meta(), AUTOSCALED_TO_ZERO).is_some()
            && matches!(target.subresource, "" | "scale")
            && resource_type.subresource("scale").is_some()
            && scale::of(resource_type, &object.to_value())
                .is_ok_and(|scale| scale["spec"]["replicas"] != 0)
    };
    // Check the old object too. A workload that was created from an exported manifest can have both
    // replicas and the annotation. If a person scales it to zero, the annotation must be removed.
    if is_stale(&*new) || is_stale(old) {
        new.meta_mut().annotations.take_if(|annotations| {
            annotations.remove(AUTOSCALED_TO_ZERO);
            annotations.is_empty()
        });
    }
}
