//! Adds the overhead, node selector and tolerations of a new pod's RuntimeClass to that pod.
//! Upstream: plugin/pkg/admission/runtimeclass.

use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, ObjectName};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;

pub(crate) fn apply(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    let Some(spec) = write
        .created::<Pod>(object)
        .and_then(|pod| pod.spec.as_mut())
    else {
        return Ok(());
    };
    // Fields may be added to the pod below, so defaulting must run again.
    write.needs_defaults |= spec.runtime_class_name.is_some();
    // Only a RuntimeClass may set the overhead. A pod that set its own overhead could evade the
    // maximum of a LimitRange.
    let has_overhead = spec
        .overhead
        .as_ref()
        .is_some_and(|overhead| !overhead.is_empty());
    let require_no_overhead = || match has_overhead {
        true => Err(write.forbidden(
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead",
        )),
        false => Ok(()),
    };
    let Some(name) = spec
        .runtime_class_name
        .as_deref()
        .filter(|name| !name.is_empty())
    else {
        return require_no_overhead();
    };
    let class = write
        .snapshot
        .get::<RuntimeClass>(&ObjectName::cluster(name));
    let class = class
        .map_err(ApiError::internal)?
        .ok_or_else(|| write.forbidden(format!("pod rejected: RuntimeClass {name:?} not found")))?;
    let fixed = class
        .overhead
        .as_ref()
        .and_then(|overhead| overhead.pod_fixed.as_ref());
    if let Some(fixed) = fixed {
        let own = spec.overhead.get_or_insert_with(|| fixed.clone());
        if own != fixed {
            return Err(write.forbidden(
                "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead",
            ));
        }
    } else {
        require_no_overhead()?;
    }
    let Some(scheduling) = &class.scheduling else {
        return Ok(());
    };
    for (key, value) in scheduling.node_selector.iter().flatten() {
        let selector = spec.node_selector.get_or_insert_default();
        let own = selector.entry(key.clone()).or_insert_with(|| value.clone());
        if own != value {
            return Err(write.forbidden(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; pod.spec.nodeSelector[{key}] = {own}"
            )));
        }
    }
    for toleration in scheduling.tolerations.iter().flatten() {
        let own = spec.tolerations.get_or_insert_default();
        if !own.contains(toleration) {
            own.push(toleration.clone());
        }
    }
    Ok(())
}
