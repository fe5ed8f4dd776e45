//! Computes each ResourceQuota's `status.used`. Follows `pkg/controller/resourcequota`.
//!
//! An object may be created just after this controller has added up the usage, which makes the sum
//! too low. But admission raises `status.used` in the same transaction that writes the object. The
//! controller's update of the quota then fails with a conflict, so the low sum is never stored.
//!
//! [`Totals`] is a *view*: a running sum of one kind's usage, which the store keeps up to date.

use std::collections::HashSet;
use std::sync::Arc;

use caravel_api::{Kind, ObjectName, Quantity};
use caravel_pod::resources::{self, ResourceList};
use caravel_registry::policy::{extended_usage, usage};
use caravel_store::{Entry, Index, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, Pod, ResourceQuota, ResourceQuotaStatus, Service,
};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on, on_any};
use crate::engine::writes::action::{Action, Plan, name_of};
use crate::query::time_index;

mod totals;

use totals::Totals;

pub const CONTROLLER: Controller = Controller {
    name: "resourcequota",
    identity: "resourcequota-controller",
    workers: 2,
    // Each of these event handlers maps a changed object to the quotas to reconcile. `if_any` skips
    // a handler while no quota exists.
    wakes: &[
        on::<ResourceQuota>(itself),
        on::<Pod>(if_usage_differs).if_any::<ResourceQuota>(),
        on::<Service>(quotas_of_namespace),
        on::<PersistentVolumeClaim>(quotas_of_namespace),
        on::<ResourceClaim>(quotas_of_namespace),
        on::<DeviceClass>(|changed| quotas(changed.cluster, None)),
        on_any(created_or_deleted).if_any::<ResourceQuota>(),
    ],
    reconcile,
};

/// Terminating pods, by namespace and the time at which they stop counting against quota.
static BY_EXPIRY: Index<Pod> = Index::of_entry(|entry| {
    let expiry = entry.meta.deletion.and_then(|_| expiry(entry));
    let term = expiry.map(|at| time_index::term(&entry.meta.namespace, at));
    term.into_iter().collect()
});

/// The ResourceClaims that request devices. All are indexed under the empty string.
static WITH_REQUESTS: Index<ResourceClaim> = Index::new(|claim| {
    let devices = claim.spec.as_ref().and_then(|spec| spec.devices.as_ref());
    let requests = devices.and_then(|devices| devices.requests.as_ref());
    requests.map(|_| String::new()).into_iter().collect()
});

fn expiry(pod: &Arc<Entry>) -> Option<Timestamp> {
    usage::counts_until(&*pod.decode().ok()?)
}

fn quotas(cluster: &Cluster, namespace: Option<&str>) -> Vec<ObjectName> {
    let quotas = cluster.list_small_kind::<ResourceQuota>(namespace);
    quotas.map(|quota| name_of(&*quota)).collect()
}

fn quotas_of_namespace(changed: &Changed<'_>) -> Vec<ObjectName> {
    quotas(changed.cluster, Some(&changed.meta().namespace))
}

fn if_usage_differs(changed: &Changed<'_>) -> Vec<ObjectName> {
    match changed.previous {
        Some(old) if !changed.deleted && totals::is_same_usage(old, changed.entry) => Vec::new(),
        _ => quotas_of_namespace(changed),
    }
}

fn created_or_deleted(changed: &Changed<'_>) -> Vec<ObjectName> {
    let changes_count = changed.deleted || changed.previous.is_none();
    if changes_count && !changed.meta().namespace.is_empty() {
        quotas_of_namespace(changed)
    } else {
        Vec::new()
    }
}

/// Adds up the namespace's usage, and writes the usage of the resources that `spec.hard` names.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(quota) = cluster.get::<ResourceQuota>(key)? else {
        return Ok(Plan::nothing());
    };
    let namespace = key.namespace.as_str();
    let scopes = usage::scopes(&quota);
    let mut plan = Plan::nothing();
    // Pods, Services and the two kinds of claim consume things such as CPU or storage. Objects of
    // other kinds are only counted. `of` returns the usage within the quota's namespace and scopes.
    let mut totals_by_resource =
        pod_totals(cluster, namespace, context.now, &mut plan).of(namespace, &scopes);
    totals_by_resource.extend(cluster.view::<Totals<Service>>().of(namespace, &scopes));
    totals_by_resource.extend(
        cluster
            .view::<Totals<PersistentVolumeClaim>>()
            .of(namespace, &scopes),
    );
    totals_by_resource.extend(
        cluster
            .view::<Totals<ResourceClaim>>()
            .of(namespace, &scopes),
    );
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone());
    // `used` starts with zero for each limited resource, so its keys say what the quota limits.
    let mut used: ResourceList = hard
        .iter()
        .flatten()
        .map(|(name, _)| (name.clone(), Quantity::from_value(0)))
        .collect();
    // Extended resources of claims, and object counts of all kinds, apply only without scopes.
    if scopes.is_empty() {
        add_unscoped_usage(
            &mut totals_by_resource,
            &used,
            cluster,
            namespace,
            context.now,
        );
    }
    totals_by_resource.retain(|name, _| used.contains_key(name));
    used.extend(totals_by_resource);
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
    Ok(plan)
}

/// Adds the usage of extended resources and the counts of objects to `totals`. Each is computed
/// only if `limited` has one of its names as a key.
fn add_unscoped_usage(
    totals: &mut ResourceList,
    limited: &ResourceList,
    cluster: &Cluster,
    namespace: &str,
    now: Timestamp,
) {
    // An extended resource has a name like `requests.example.com/gpu`.
    let limits_extended_resource = limited
        .keys()
        .any(|name| name.starts_with("requests.") && name.contains('/'));
    if limits_extended_resource {
        resources::add(totals, &extended_resource_usage(cluster, namespace, now));
    }
    for resource_type in cluster.catalog().stored() {
        if !resource_type.is_namespaced() {
            continue;
        }
        // The keys are the kind's names in a quota, such as `count/secrets`.
        let zero_usage = usage::of_count(resource_type, 0);
        if zero_usage.keys().any(|name| limited.contains_key(name)) {
            let count = cluster.count_of(resource_type, Some(namespace));
            totals.extend(usage::of_count(resource_type, count as i64));
        }
    }
}

/// The total usage of pods. A terminating pod of this namespace stops counting when its grace
/// period expires, so the quota is requeued for the next such time.
fn pod_totals(cluster: &Cluster, namespace: &str, now: Timestamp, plan: &mut Plan) -> Totals<Pod> {
    let mut totals = Arc::unwrap_or_clone(cluster.view::<Totals<Pod>>());
    let terms = time_index::until(namespace, Timestamp::MAX);
    // The pods come in the order of their expiry, so the loop stops at the first that still counts.
    for pod in cluster.lookup_range(&BY_EXPIRY, &terms.start..&terms.end) {
        if let Some(later) = expiry(pod).filter(|at| *at > now) {
            plan.again(later);
            break;
        }
        totals.release(pod);
    }
    totals
}

/// The usage of the namespace's ResourceClaims, expressed as extended resources.
///
/// A device must not be charged twice. If a pod requests a device as an extended resource, the
/// scheduler creates a claim for it, so the pod's charge is subtracted from the claim's. That is
/// done for only one claim per pod, or a user could evade the quota by annotating many claims as
/// the scheduler does.
fn extended_resource_usage(cluster: &Cluster, namespace: &str, now: Timestamp) -> ResourceList {
    let (mut used, mut seen_pods) = (ResourceList::new(), HashSet::new());
    let class = |name: &str| cluster.get(&ObjectName::cluster(name)).ok().flatten();
    let pod_by_uid = |uid: &str| {
        let entry = cluster.by_uid(uid)?;
        if !Pod::resource_type().prefix(None).contains(&entry.key) {
            return None;
        }
        entry.decode::<Pod>().ok()
    };
    for claim in decoded::<ResourceClaim, _>(cluster.lookup(&WITH_REQUESTS, Some(namespace), "")) {
        let mut charged_pod = None;
        if let Some(uid) = extended_usage::backed_pod_uid(&claim) {
            let is_first_claim_of_pod = seen_pods.insert(uid.to_owned());
            if is_first_claim_of_pod {
                charged_pod = pod_by_uid(uid);
            }
        }
        resources::add(
            &mut used,
            &extended_usage::of_claim(&claim, class, charged_pod.as_deref(), now),
        );
    }
    used
}
