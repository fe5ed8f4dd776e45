//! Deletes the pods of a ResourceClaim whose device has a NoExecute taint, once the claim's
//! tolerations expire.
//!
//! A taint comes from the device's ResourceSlice or from a DeviceTaintRule. The controller
//! reconciles claims. The functions `of_new_pod`, `of_slice` and `of_rule` find the claims that a
//! changed object affects. `reconcile` then computes a claim's `eviction_time`, and either evicts
//! the claim's pods or requeues the claim for that time.
//!
//! Follows `pkg/controller/devicetainteviction`: `tolerationSeconds` count from the taint's `timeAdded`.

use std::sync::Arc;

use caravel_api::{Kind, ObjectName, time};
use caravel_pod::status::disrupted;
use caravel_store::{Entry, Index, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    AllocationResult, Device, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule,
    ResourceClaim, ResourceSlice,
};

use super::{claims, taints};
use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan, WriteEvents, reference};
use crate::query::summary::before_and_after;
use crate::workload::pods;

pub const CONTROLLER: Controller = Controller {
    name: "device-taint-eviction",
    identity: "device-taint-eviction-controller",
    workers: 8,
    wakes: &[
        on::<ResourceClaim>(itself),
        on::<Pod>(of_new_pod),
        on::<ResourceSlice>(of_slice),
        on::<DeviceTaintRule>(of_rule),
    ],
    reconcile,
};

/// Indexes each allocated claim by the driver, the pool and the name of each of its devices,
/// because a DeviceTaintRule can select by any of these. The index keys are called *terms*. Every
/// allocated claim also has the empty term, for a rule with an empty selector.
static CLAIMS_BY_DEVICE: Index<ResourceClaim> = Index::new(|claim| {
    let results = claims::allocation(claim)
        .into_iter()
        .flat_map(claims::results);
    let terms = |result: &DeviceRequestAllocationResult| {
        [
            String::new(),
            format!("driver {}", result.driver),
            format!("pool {}", result.pool),
            format!("device {}", result.device),
        ]
    };
    results.flat_map(terms).collect()
});

static SLICES_BY_POOL: Index<ResourceSlice> = Index::new(|slice| vec![pool_of(slice)]);

static TAINTED_SLICES_BY_POOL: Index<ResourceSlice> =
    Index::new(|slice| Vec::from_iter(has_no_execute_taint(slice).then(|| pool_of(slice))));

fn pool_term(driver: &str, pool: &str) -> String {
    format!("{driver} {pool}")
}

fn pool_of(slice: &ResourceSlice) -> String {
    pool_term(&slice.spec.driver, &slice.spec.pool.name)
}

fn has_no_execute_taint(slice: &ResourceSlice) -> bool {
    let devices = slice.spec.devices.iter().flatten();
    let mut taints = devices.flat_map(|device| &device.taints).flatten();
    taints.any(|taint| taint.effect == "NoExecute")
}

fn is_tainted(cluster: &Cluster, pool: &str) -> bool {
    cluster
        .lookup(&TAINTED_SLICES_BY_POOL, None, pool)
        .next()
        .is_some()
}

/// Enqueues the claims of a pod that has just been bound to a node.
fn of_new_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    let was_bound = changed
        .previous
        .is_some_and(|previous| previous.meta.node.is_some());
    if changed.meta().node.is_some() && !was_bound {
        claims::of_changed_pod(changed)
    } else {
        Vec::new()
    }
}

/// Enqueues the claims with a device from the changed slice's pool, if the pool has or had a
/// NoExecute taint. Even a slice without taints matters: only the pool's newest generation counts,
/// and a change to any slice can change which generation is the newest.
fn of_slice(changed: &Changed<'_>) -> Vec<ObjectName> {
    let slices = before_and_after::<ResourceSlice>(changed)
        .into_iter()
        .flatten();
    let tainted = slices.filter(|slice| {
        has_no_execute_taint(slice) || is_tainted(changed.cluster, &pool_of(slice))
    });
    tainted
        .flat_map(|slice| {
            let term = format!("pool {}", slice.spec.pool.name);
            claims_with_device(changed.cluster, &term, |result| is_from(result, &slice))
        })
        .collect()
}

/// Enqueues the claims whose devices a changed NoExecute rule selects, or selected before.
fn of_rule(changed: &Changed<'_>) -> Vec<ObjectName> {
    let mut names = Vec::new();
    for rule in before_and_after::<DeviceTaintRule>(changed)
        .into_iter()
        .flatten()
    {
        let selector = rule.spec.device_selector.as_ref();
        let Some(selector) = selector.filter(|_| rule.spec.taint.effect == "NoExecute") else {
            continue;
        };
        // Look up candidates by one field of the selector, and check the whole selector on each.
        let term = match (&selector.pool, &selector.device, &selector.driver) {
            (Some(pool), ..) => format!("pool {pool}"),
            (_, Some(device), _) => format!("device {device}"),
            (.., Some(driver)) => format!("driver {driver}"),
            _ => String::new(),
        };
        names.extend(claims_with_device(changed.cluster, &term, |result| {
            taints::selects(&rule, device_name(result))
        }));
    }
    names
}

/// The claims that are indexed under `term` and were allocated a device for which `wanted` holds.
fn claims_with_device(
    cluster: &Cluster,
    term: &str,
    wanted: impl Fn(&DeviceRequestAllocationResult) -> bool,
) -> Vec<ObjectName> {
    let has_device = |claim: Arc<ResourceClaim>| {
        claims::allocation(&claim)
            .is_some_and(|allocation| claims::results(allocation).iter().any(&wanted))
    };
    let candidates = cluster.lookup(&CLAIMS_BY_DEVICE, None, term);
    candidates
        .filter(|entry| entry.decode().is_ok_and(has_device))
        .map(|entry| entry.key.object())
        .collect()
}

fn device_name(result: &DeviceRequestAllocationResult) -> taints::DeviceName<'_> {
    (&result.driver, &result.pool, &result.device)
}

fn is_from(result: &DeviceRequestAllocationResult, slice: &ResourceSlice) -> bool {
    slice.spec.driver == result.driver && slice.spec.pool.name == result.pool
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    let Some(claim) = cluster.get::<ResourceClaim>(key)? else {
        return Ok(plan);
    };
    // The pods that have reserved the claim, are bound to a node, and can still be evicted.
    let mut running = Vec::new();
    for consumer in claims::consumers(&claim)
        .iter()
        .filter(|consumer| claims::is_pod(consumer))
    {
        let pod_key = Pod::resource_type().key(&key.namespace, &consumer.name);
        let Some(entry) = cluster.entry(&pod_key) else {
            continue;
        };
        let pod = entry.decode::<Pod>()?;
        if pod.metadata.uid.as_ref() == Some(&consumer.uid)
            && claims::is_bound(&pod)
            && pods::is_active(&pod)
        {
            running.push((entry, pod));
        }
    }
    let (Some(allocation), Some((_, first))) = (claims::allocation(&claim), running.first()) else {
        return Ok(plan);
    };
    let node = first
        .spec
        .as_ref()
        .and_then(|spec| spec.node_name.as_deref());
    match eviction_time(cluster, allocation, node, context.now) {
        Some(at) if at > context.now => plan.again(at),
        Some(_) => {
            for (entry, pod) in &running {
                evict(entry, pod, context.now, &mut plan);
            }
        }
        None => {}
    }
    Ok(plan)
}

/// The earliest time at which a taint of an allocated device requires eviction. `node` is the node
/// of one of the claim's pods.
fn eviction_time(
    cluster: &Cluster,
    allocation: &AllocationResult,
    node: Option<&str>,
    now: Timestamp,
) -> Option<Timestamp> {
    let rules: Vec<_> = cluster.list_small_kind::<DeviceTaintRule>(None).collect();
    let times = claims::results(allocation).iter().filter_map(|result| {
        let slices = slices_if_tainted(cluster, result, node);
        let device = find_in_newest_generation(&slices, &result.device);
        // Combine the device's own taints with those of the rules that select it.
        let device_taints = taints::of_device(device_name(result), device, &rules);
        device_taints
            .filter(|taint| taint.effect == "NoExecute")
            .filter_map(|taint| tolerated_until(taint, result, now))
            .min()
    });
    times.min()
}

/// The slices of the allocated device's pool that belong to `node` or to no node. Slices are read
/// only for their taints, so the result is empty for a pool without a NoExecute taint.
fn slices_if_tainted(
    cluster: &Cluster,
    result: &DeviceRequestAllocationResult,
    node: Option<&str>,
) -> Vec<Arc<ResourceSlice>> {
    let term = pool_term(&result.driver, &result.pool);
    if !is_tainted(cluster, &term) {
        return Vec::new();
    }
    let slices = cluster.lookup(&SLICES_BY_POOL, None, &term);
    let on_this_or_no_node =
        slices.filter(|slice| slice.meta.node.is_none() || slice.meta.node.as_deref() == node);
    decoded(on_this_or_no_node).collect()
}

fn find_in_newest_generation<'a>(
    slices: &'a [Arc<ResourceSlice>],
    name: &str,
) -> Option<&'a Device> {
    let newest = slices
        .iter()
        .map(|slice| slice.spec.pool.generation)
        .max()?;
    slices
        .iter()
        .filter(|slice| slice.spec.pool.generation == newest)
        .flat_map(|slice| &slice.spec.devices)
        .flatten()
        .find(|device| device.name == name)
}

/// When the claim's tolerations of the taint expire, or `None` if they never do.
fn tolerated_until(
    taint: &DeviceTaint,
    result: &DeviceRequestAllocationResult,
    now: Timestamp,
) -> Option<Timestamp> {
    let matching = result
        .tolerations
        .iter()
        .flatten()
        .filter(|toleration| taints::tolerates(toleration, taint));
    // `None` sorts first, so a toleration without a limit wins.
    let limit = matching
        .map(|toleration| toleration.toleration_seconds)
        .min();
    let seconds = match limit {
        // No toleration matches.
        None => 0,
        // A toleration has no limit.
        Some(None) => return None,
        Some(Some(seconds)) => seconds.max(0),
    };
    let tainted_at = taint.time_added.as_ref().map_or(now, |added| added.0);
    Some(time::after(tainted_at, seconds))
}

fn evict(entry: &Arc<Entry>, pod: &Pod, now: Timestamp, plan: &mut Plan) {
    if pods::condition(pod, "DisruptionTarget").is_none_or(|condition| condition.status != "True") {
        let message = "Device Taint manager: deleting due to NoExecute taint";
        let status = disrupted(pod, "DeletionByDeviceTaintManager", message, now).status;
        plan.push(Action::update_stored_status(entry.clone(), status));
    }
    plan.push(Action::delete(pod).with_events(WriteEvents {
        about: reference(pod),
        on_success: (
            "DeviceTaintManagerEviction",
            "Marking for deletion".to_owned(),
        ),
        // An empty reason means that a failed deletion emits no Event.
        on_failure: ("", String::new()),
    }));
}
