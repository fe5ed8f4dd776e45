//! Counts the pods that a PodDisruptionBudget expects, from the replicas of their controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::Meta;
use caravel_store::Entry;
use k8s_openapi::api::policy::v1::PodDisruptionBudgetSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::query::ownership;
use crate::workload::scaling::resolve;

/// Returns how many pods there should be, and how many of them must be healthy. For 3 pods of a
/// ReplicaSet with 4 replicas:
///
/// ```text
/// minAvailable: 1       (3, 1)   an absolute number needs no replicas, so the 3 pods are counted
/// minAvailable: 30%     (4, 2)
/// maxUnavailable: 1     (4, 3)
/// ```
pub fn expected(
    cluster: &Cluster,
    spec: &PodDisruptionBudgetSpec,
    pods: &[&Arc<Entry>],
) -> Result<(i32, i32), String> {
    // Converts a number, or a percentage of `total`, to a number of pods.
    let count = |amount: &IntOrString, total: i32| {
        let round_up = true;
        resolve(Some(amount), total, round_up)
    };
    match (&spec.min_available, &spec.max_unavailable) {
        (Some(IntOrString::Int(min_available)), _) => Ok((pods.len() as i32, *min_available)),
        (Some(min_available_percent), _) => {
            let total = total_replicas(cluster, pods)?;
            Ok((total, count(min_available_percent, total)))
        }
        (None, Some(max_unavailable)) => {
            let total = total_replicas(cluster, pods)?;
            let must_be_healthy = total - count(max_unavailable, total);
            Ok((total, must_be_healthy.max(0)))
        }
        (None, None) => Ok((0, 0)),
    }
}

/// Whether the budget is relative to the replicas of the pods' controllers.
pub fn needs_controllers(spec: &PodDisruptionBudgetSpec) -> bool {
    spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
}

/// The total desired replicas of the pods' workloads. Pods without a controller are ignored.
fn total_replicas(cluster: &Cluster, pods: &[&Arc<Entry>]) -> Result<i32, String> {
    let mut workloads = BTreeMap::new();
    // Adjacent pods usually have the same controller, so it is looked up once for each such run.
    for siblings in pods.chunk_by(|a, b| a.meta.controller() == b.meta.controller()) {
        let pod = siblings[0];
        if pod.meta.controller().is_some() {
            let workload = workload_of(cluster, &pod.meta)?;
            workloads.insert(workload.key.clone(), workload);
        }
    }
    let mut total: i32 = 0;
    for workload in workloads.values() {
        total = total.saturating_add(desired_replicas(cluster, workload)?);
    }
    Ok(total)
}

/// The object whose replicas count for a pod: the Deployment of its ReplicaSet, if that exists, and
/// otherwise its controller.
fn workload_of(cluster: &Cluster, pod: &Meta) -> Result<Arc<Entry>, String> {
    let Some(controller) = find_controller(cluster, pod) else {
        return Err(format!("found no controllers for pod {:?}", pod.name));
    };
    if is_controlled_by(pod, "ReplicaSet")
        && is_controlled_by(&controller.meta, "Deployment")
        && let Some(deployment) = find_controller(cluster, &controller.meta)
    {
        return Ok(deployment);
    }
    Ok(controller)
}

fn is_controlled_by(dependent: &Meta, kind: &str) -> bool {
    dependent
        .controller()
        .is_some_and(|reference| reference.kind == kind)
}

/// The dependent's controller, if it exists and has the group and kind that the owner reference
/// names.
fn find_controller(cluster: &Cluster, dependent: &Meta) -> Option<Arc<Entry>> {
    let reference = dependent.controller()?;
    let controller = ownership::controller(cluster, dependent)?;
    let group = match reference.api_version.split_once('/') {
        // `extensions` is the former group of the kinds in `apps`.
        Some(("extensions", _)) => "apps",
        Some((group, _)) => group,
        None => "",
    };
    let catalog = cluster.catalog();
    let resource_type = catalog.by_key(&controller.key)?;
    let is_named_kind = *resource_type.group == *group && *resource_type.kind == *reference.kind;
    is_named_kind.then_some(controller)
}

fn desired_replicas(cluster: &Cluster, workload: &Entry) -> Result<i32, String> {
    let unreadable = || format!("cannot read the replicas of {}", workload.meta.name);
    let catalog = cluster.catalog();
    let resource_type = catalog.by_key(&workload.key).ok_or_else(unreadable)?;
    if resource_type.subresource("scale").is_none() {
        let resource = format!("{}.{}", resource_type.plural, resource_type.group);
        let resource = resource.trim_end_matches('.');
        return Err(format!(
            "{resource} does not implement the scale subresource"
        ));
    }
    // A custom resource's CRD says which field has the replicas. Built-in kinds have
    // `spec.replicas`, which is read without decoding the whole object.
    let desired = match caravel_registry::replicas(resource_type) {
        Some(scale_fields) => {
            let object: Value = serde_json::from_slice(&workload.json).map_err(|_| unreadable())?;
            scale_fields.spec_replicas(&object).ok().flatten()
        }
        None => caravel_codec::splice::find(&workload.json, &["spec", "replicas"])
            .and_then(|json| serde_json::from_slice::<i64>(json).ok()),
    };
    desired
        .and_then(|count| count.try_into().ok())
        .ok_or_else(unreadable)
}
