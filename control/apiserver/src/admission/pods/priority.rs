//! Sets a pod's priority from its PriorityClass, and validates writes of PriorityClasses. Upstream:
//! plugin/pkg/admission/priority.

use crate::admission::{Admission, New, Old, Operation};
use caravel_api::{ApiError, ObjectName};
use caravel_registry::policy::priority_class::SYSTEM;
use caravel_registry::tolerated;
use k8s_openapi::api::core::v1::Pod;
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
    let class = match spec.priority_class_name.as_deref() {
        None | Some("") => default_class(write).unwrap_or_default(),
        Some(name) => write
            .snapshot
            .get(&ObjectName::cluster(name))
            .map_err(ApiError::internal)?
            .ok_or_else(|| {
                write.forbidden(format!("no PriorityClass with name {name} was found"))
            })?,
    };
    let value = class.value.unwrap_or(0);
    let refuse = |what: String, computed: &str| {
        Err(write.forbidden(format!("the {what} must not be provided in pod spec; priority admission controller computed {computed} from the given PriorityClass name")))
    };
    if let Some(given) = spec.priority.filter(|given| *given != value) {
        return refuse(
            format!("integer value of priority ({given})"),
            &value.to_string(),
        );
    }
    match (&spec.preemption_policy, &class.preemption_policy) {
        (Some(given), Some(policy)) if given != policy => {
            return refuse(
                format!("string value of PreemptionPolicy ({given})"),
                policy,
            );
        }
        (Some(given), None) if given == "Never" => {
            // Kubernetes refuses this. Caravel only warns, because an earlier release accepted it.
            let fault = "spec.preemptionPolicy: is Never without a PriorityClass";
            write.warnings.push(tolerated::warning(fault));
        }
        (Some(given), None) if given != "PreemptLowerPriority" => {
            let what = format!("string value of PreemptionPolicy ({given})");
            return refuse(what, "PreemptLowerPriority");
        }
        (None, policy) => {
            spec.preemption_policy = Some(
                policy
                    .as_deref()
                    .unwrap_or("PreemptLowerPriority")
                    .to_owned(),
            )
        }
        _ => {}
    }
    spec.priority = Some(value);
    spec.priority_class_name.clone_from(&class.metadata.name);
    Ok(())
}

/// Refuses a second default class, and the deletion of a system class.
pub(crate) fn classes(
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
    if object
        .as_deref()
        .and_then(|object| object.typed::<PriorityClass>()?.global_default)
        == Some(true)
        && let Some(other) = default_class(write).and_then(|class| class.metadata.name.clone())
        && other != write.target.name
    {
        return Err(write.forbidden(format!(
            "PriorityClass {other} is already marked as default. Only one default can exist"
        )));
    }
    Ok(())
}
