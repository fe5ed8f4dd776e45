//! Counts what a namespace uses of each quota. Follows `pkg/controller/resourcequota`.
//!
//! Admission raises `status.used` together with each object, so a count that missed one is refused as stale.

use std::collections::HashSet;

use caravel_api::{Kind, ObjectName, Quantity};
use caravel_pod::resources::{self, ResourceList};
use caravel_registry::policy::{extended_usage, usage};
use caravel_store::Undecodable;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, Pod, ResourceQuota, ResourceQuotaStatus, Service,
};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};

use crate::action::{Action, Plan};
use crate::cluster::Cluster;
use crate::controller::{Changed, Controller, ReconcileContext, itself, neighbours, on, on_any};

pub const CONTROLLER: Controller = Controller {
    name: "resourcequota",
    identity: "resourcequota-controller",
    workers: 2,
    wakes: &[
        on::<ResourceQuota>(itself),
        on::<Pod>(neighbours::<ResourceQuota>),
        on::<Service>(neighbours::<ResourceQuota>),
        on::<PersistentVolumeClaim>(neighbours::<ResourceQuota>),
        on::<DeviceClass>(every_quota),
        on_any(came_or_went),
    ],
    reconcile,
};

fn came_or_went(changed: &Changed<'_>) -> Vec<ObjectName> {
    if changed.deleted || changed.previous.is_none() {
        neighbours::<ResourceQuota>(changed)
    } else {
        Vec::new()
    }
}

fn every_quota(changed: &Changed<'_>) -> Vec<ObjectName> {
    let all = changed.cluster.list(&ResourceQuota::row().prefix(None));
    all.map(|entry| entry.key.object()).collect()
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(quota) = cluster.get::<ResourceQuota>(key)? else {
        return Ok(Plan::nothing());
    };
    let (namespace, now, mut plan) = (Some(key.namespace.as_str()), context.now, Plan::nothing());
    let mut all = sum::<Pod>(cluster, &quota, now)?;
    all.extend(sum::<Service>(cluster, &quota, now)?);
    all.extend(sum::<PersistentVolumeClaim>(cluster, &quota, now)?);
    all.extend(sum::<ResourceClaim>(cluster, &quota, now)?);
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone());
    let mut used: ResourceList = hard
        .iter()
        .flatten()
        .map(|(name, _)| (name.clone(), Quantity::from_value(0)))
        .collect();
    if usage::scopes(&quota).is_empty() {
        resources::add(&mut all, &as_extended(cluster, namespace, now)?);
        for row in cluster.catalog().stored().filter(|row| {
            row.is_namespaced()
                && usage::of_count(row, 0)
                    .keys()
                    .any(|name| used.contains_key(name))
        }) {
            all.extend(usage::of_count(
                row,
                cluster.count(&row.prefix(namespace)) as i64,
            ));
        }
    }
    all.retain(|name, _| used.contains_key(name));
    used.extend(all);
    let old = quota.status.clone().unwrap_or_default();
    if old.hard != hard || resources::read(old.used.as_ref()) != used {
        plan.push(Action::update_status(&ResourceQuota {
            status: Some(ResourceQuotaStatus {
                hard,
                used: Some(resources::written(&used)),
            }),
            ..(*quota).clone()
        }));
    }
    for entry in cluster
        .list(&Pod::row().prefix(namespace))
        .filter(|entry| entry.meta.is_terminating())
    {
        if let Some(until) = usage::counts_until(&*entry.decode()?).filter(|until| *until > now) {
            plan.again(until);
        }
    }
    Ok(plan)
}

/// Anyone can mark a claim as made for a pod, so a pod pays for one at most.
fn as_extended(
    cluster: &Cluster,
    namespace: Option<&str>,
    now: Timestamp,
) -> Result<ResourceList, Undecodable> {
    let (mut used, mut paid) = (ResourceList::new(), HashSet::new());
    let class = |name: &str| cluster.get(&ObjectName::cluster(name)).ok().flatten();
    for claim in cluster.all::<ResourceClaim>(namespace) {
        let claim = claim?;
        let uid = extended_usage::made_for(&claim).filter(|uid| paid.insert((*uid).to_owned()));
        let pod = uid.and_then(|uid| {
            cluster
                .by_uid(uid)
                .filter(|it| Pod::row().prefix(None).contains(&it.key))?
                .decode::<Pod>()
                .ok()
        });
        resources::add(
            &mut used,
            &extended_usage::of_claim(&claim, class, pod.as_deref(), now),
        );
    }
    Ok(used)
}

fn sum<K: Kind>(
    cluster: &Cluster,
    quota: &ResourceQuota,
    now: Timestamp,
) -> Result<ResourceList, Undecodable> {
    let (scopes, mut used) = (usage::scopes(quota), ResourceList::new());
    for object in cluster.all::<K>(quota.metadata.namespace.as_deref()) {
        let object = object?;
        if usage::covers(&scopes, &*object) {
            resources::add(&mut used, &usage::of_object(K::row(), &*object, now));
        }
    }
    Ok(used)
}
