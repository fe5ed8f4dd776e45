//! Sets a pod's priority from its PriorityClass, and validates writes of PriorityClasses. Upstream:
//! plugin/pkg/admission/priority.

use crate::admission::{Admission, New, Old, Operation};
use caravel_api::{ApiError, ObjectName};
use caravel_registry::policy::priority_class::SYSTEM;
use caravel_registry::tolerated;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use std::sync::Arc;

/// The class with `globalDefault`. If concurrent writes have created two, the class with the lower
/// value wins.
fn default_class(write: &Admission<'_>) -> Option<Arc<PriorityClass>> {
    let classes = write.all_decodable::<PriorityClass>().into_iter();
    classes
        .filter(|class| class.global_default == Some(true))
        .min_by_key(|class| class.value)
}

/// Sets a new pod's priority and preemption policy from its class. On an update, fields that the
/// new `object` omits keep their `old` values.
pub(crate) fn resolve(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let Some(pod) = object
        .as_deref_mut()
        .and_then(|object| object.typed_mut::<Pod>())
    else {
        return Ok(());
    };
    let spec = pod.spec.get_or_insert_default();
    if let Some(old) = old.and_then(|old| old.typed::<Pod>()?.spec.as_ref()) {
        spec.priority = spec.priority.or(old.priority);
        spec.preemption_policy = spec
            .preemption_policy
            .take()
            .or_else(|| old.preemption_policy.clone());
        return Ok(());
    }
    let class = class_of(write, spec)?;
    let value = class.value.unwrap_or(0);
    if let Some(given) = spec.priority
        && given != value
    {
        let what = format!("integer value of priority ({given})");
        return Err(contradicts_class(write, &what, &value.to_string()));
    }
    resolve_preemption_policy(write, spec, &class)?;
    spec.priority = Some(value);
    spec.priority_class_name.clone_from(&class.metadata.name);
    Ok(())
}

fn class_of(write: &Admission<'_>, spec: &PodSpec) -> Result<Arc<PriorityClass>, ApiError> {
    match spec.priority_class_name.as_deref() {
        // Without a default class, this gives an empty class, and so the priority 0.
        None | Some("") => Ok(default_class(write).unwrap_or_default()),
        Some(name) => write
            .snapshot
            .get(&ObjectName::cluster(name))
            .map_err(ApiError::internal)?
            .ok_or_else(|| write.forbidden(format!("no PriorityClass with name {name} was found"))),
    }
}

/// Copies the class's preemption policy to the pod, or checks that the pod's own agrees with it.
fn resolve_preemption_policy(
    write: &mut Admission<'_>,
    spec: &mut PodSpec,
    class: &PriorityClass,
) -> Result<(), ApiError> {
    let computed = class
        .preemption_policy
        .as_deref()
        .unwrap_or("PreemptLowerPriority");
    match spec.preemption_policy.as_deref() {
        None => spec.preemption_policy = Some(computed.to_owned()),
        Some(given) if given == computed => {}
        Some("Never") if class.preemption_policy.is_none() => {
            // Kubernetes refuses this. Caravel only warns, because an earlier release accepted it.
            let fault = "spec.preemptionPolicy: is Never without a PriorityClass";
            write.warnings.push(tolerated::warning(fault));
        }
        Some(given) => {
            let what = format!("string value of PreemptionPolicy ({given})");
            return Err(contradicts_class(write, &what, computed));
        }
    }
    Ok(())
}

/// The error for a pod that states a priority or a preemption policy other than its class's.
fn contradicts_class(write: &Admission<'_>, what: &str, computed: &str) -> ApiError {
    write.forbidden(format!("the {what} must not be provided in pod spec; priority admission controller computed {computed} from the given PriorityClass name"))
}

/// Refuses a second default class, and the deletion of a system class.
pub(crate) fn validate_class_write(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    if !write.is("scheduling.k8s.io", "priorityclasses") {
        return Ok(());
    }
    if write.operation == Operation::Delete
        && SYSTEM.iter().any(|(name, _)| *name == write.target.name)
    {
        return Err(write.forbidden("this is a system priority class and cannot be deleted"));
    }
    let is_marked_default = object
        .as_deref()
        .and_then(|object| object.typed::<PriorityClass>()?.global_default)
        == Some(true);
    if is_marked_default
        && let Some(other) = default_class(write).and_then(|class| class.metadata.name.clone())
        && other != write.target.name
    {
        return Err(write.forbidden(format!(
            "PriorityClass {other} is already marked as default. Only one default can exist"
        )));
    }
    Ok(())
}
