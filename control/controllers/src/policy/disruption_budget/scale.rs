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

/// Returns how many pods there should be, and how many of them must be healthy.
pub fn expected(
    cluster: &Cluster,
    spec: &PodDisruptionBudgetSpec,
    pods: &[&Arc<Entry>],
) -> Result<(i32, i32), String> {
    // `resolve` converts a number or a percentage of `total` to a count, and `true` rounds it up.
    match (&spec.min_available, &spec.max_unavailable) {
        (Some(IntOrString::Int(min_available)), _) => Ok((pods.len() as i32, *min_available)),
        (None, None) => Ok((0, 0)),
        (Some(min_available), _) => total_replicas(cluster, pods)
            .map(|total| (total, resolve(Some(min_available), total, true))),
        (_, max_unavailable) => total_replicas(cluster, pods).map(|total| {
            (
                total,
                (total - resolve(max_unavailable.as_ref(), total, true)).max(0),
            )
        }),
    }
}

/// Whether the budget is relative to the replicas of the pods' controllers.
pub fn needs_controllers(spec: &PodDisruptionBudgetSpec) -> bool {
    spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
}

/// The total desired replicas of the pods' controllers. A ReplicaSet of a Deployment is represented
/// by that Deployment.
fn total_replicas(cluster: &Cluster, pods: &[&Arc<Entry>]) -> Result<i32, String> {
    let mut owners = BTreeMap::new();
    // Neighbouring pods usually have the same controller, so only the first pod of each such group
    // is examined.
    let siblings = pods.chunk_by(|a, b| a.meta.controller() == b.meta.controller());
    for pod in siblings
        .map(|pods| pods[0])
        .filter(|pod| pod.meta.controller().is_some())
    {
        let owner = controller(cluster, &pod.meta)
            .ok_or_else(|| format!("found no controllers for pod {:?}", pod.meta.name))?;
        let is_controlled_by =
            |meta: &Meta, kind: &str| meta.controller().is_some_and(|owner| owner.kind == kind);
        let has_deployment = is_controlled_by(&pod.meta, "ReplicaSet")
            && is_controlled_by(&owner.meta, "Deployment");
        let owner = controller(cluster, &owner.meta)
            .filter(|_| has_deployment)
            .unwrap_or(owner);
        owners.insert(owner.key.clone(), owner);
    }
    owners.values().try_fold(0, |sum: i32, owner| {
        Ok(sum.saturating_add(replicas(cluster, owner)?))
    })
}

/// The dependent's controller, if it exists and has the group and kind that the owner reference
/// names.
fn controller(cluster: &Cluster, dependent: &Meta) -> Option<Arc<Entry>> {
    let reference = dependent.controller()?;
    let owner = ownership::controller(cluster, dependent)?;
    let group = match reference.api_version.split_once('/') {
        Some(("extensions", _)) => "apps",
        Some((group, _)) => group,
        None => "",
    };
    let catalog = cluster.catalog();
    let resource_type = catalog.by_key(&owner.key)?;
    (*resource_type.group == *group && *resource_type.kind == *reference.kind).then_some(owner)
}

fn replicas(cluster: &Cluster, owner: &Entry) -> Result<i32, String> {
    let unreadable = || format!("cannot read the replicas of {}", owner.meta.name);
    let catalog = cluster.catalog();
    let resource_type = catalog.by_key(&owner.key).ok_or_else(unreadable)?;
    if resource_type.subresource("scale").is_none() {
        let resource = format!("{}.{}", resource_type.plural, resource_type.group);
        let resource = resource.trim_end_matches('.');
        return Err(format!(
            "{resource} does not implement the scale subresource"
        ));
    }
    // A custom resource's CRD says which field has the replicas. Built-in kinds have
    // `spec.replicas`, which is read without decoding the whole object.
    let wanted = match caravel_registry::replicas(resource_type) {
        Some(custom) => {
            let value: Value = serde_json::from_slice(&owner.json).map_err(|_| unreadable())?;
            custom.wanted(&value).ok().flatten()
        }
        None => caravel_codec::splice::find(&owner.json, &["spec", "replicas"])
            .and_then(|json| serde_json::from_slice::<i64>(json).ok()),
    };
    wanted
        .and_then(|wanted| wanted.try_into().ok())
        .ok_or_else(unreadable)
}
