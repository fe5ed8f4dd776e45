//! Deletes the pods of a claim whose device has a NoExecute taint, once the claim's tolerations expire.
//!
//! Follows `pkg/controller/devicetainteviction`: `tolerationSeconds` count from the taint's `timeAdded`.

use std::sync::Arc;

use caravel_api::{Kind, ObjectName, time};
use caravel_pod::status::disrupted;
use caravel_store::{Entry, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim,
    ResourceSlice,
};

use super::{claims, taints};
use crate::action::{Action, Note, Plan, reference};
use crate::cluster::Cluster;
use crate::controller::{Changed, Controller, ReconcileContext, itself, on};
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

fn evicts(entry: &Entry) -> bool {
    memchr::memmem::find(&entry.json, b"\"NoExecute\"").is_some()
}

/// The claims of a pod that has just got its node.
fn of_new_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    match changed.meta().node.is_some() && changed.previous.is_none_or(|it| it.meta.node.is_none())
    {
        true => claims::of_changed_pod(changed),
        false => Vec::new(),
    }
}

fn of_slice(changed: &Changed<'_>) -> Vec<ObjectName> {
    match evicts(changed.entry).then(|| changed.entry.decode::<ResourceSlice>()) {
        Some(Ok(slice)) => allocated(changed.cluster, |it| is_from(it, &slice)),
        _ => Vec::new(),
    }
}

fn of_rule(changed: &Changed<'_>) -> Vec<ObjectName> {
    match evicts(changed.entry).then(|| changed.entry.decode::<DeviceTaintRule>()) {
        Some(Ok(rule)) => allocated(changed.cluster, |it| taints::selects(&rule, name(it))),
        _ => Vec::new(),
    }
}

fn allocated(
    cluster: &Cluster,
    wanted: impl Fn(&DeviceRequestAllocationResult) -> bool,
) -> Vec<ObjectName> {
    let has = |claim: Arc<ResourceClaim>| {
        claims::allocation(&claim).is_some_and(|it| claims::results(it).iter().any(&wanted))
    };
    let all = cluster.list(&ResourceClaim::row().prefix(None));
    all.filter(|it| it.decode().is_ok_and(has))
        .map(|it| it.key.object())
        .collect()
}

fn name(result: &DeviceRequestAllocationResult) -> taints::DeviceName<'_> {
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
    let mut running = Vec::new();
    for consumer in claims::consumers(&claim)
        .iter()
        .filter(|it| claims::is_pod(it))
    {
        let pod = cluster.get::<Pod>(&ObjectName::new(key.namespace.clone(), &consumer.name))?;
        running.extend(pod.filter(|it| {
            it.metadata.uid.as_ref() == Some(&consumer.uid)
                && claims::is_bound(it)
                && pods::is_active(it)
        }));
    }
    let (Some(allocation), Some(first)) = (claims::allocation(&claim), running.first()) else {
        return Ok(plan);
    };
    let node = first.spec.as_ref().and_then(|it| it.node_name.as_deref());
    match eviction_time(cluster, allocation, node, context.now)? {
        Some(at) if at > context.now => plan.again(at),
        Some(_) => running
            .iter()
            .for_each(|pod| evict(pod, context.now, &mut plan)),
        None => {}
    }
    Ok(plan)
}

/// `node`: where one of its pods runs. The slices of other nodes cannot have its devices.
fn eviction_time(
    cluster: &Cluster,
    allocation: &AllocationResult,
    node: Option<&str>,
    now: Timestamp,
) -> Result<Option<Timestamp>, Undecodable> {
    let rules: Vec<_> = cluster
        .all::<DeviceTaintRule>(None)
        .collect::<Result<_, _>>()?;
    let slices = cluster.list(&ResourceSlice::row().prefix(None));
    let mut slices: Vec<_> = slices
        .filter(|it| it.meta.node.is_none() || it.meta.node.as_deref() == node)
        .collect();
    if !slices.iter().any(|it| evicts(it)) {
        slices.clear();
    }
    let slices: Vec<Arc<ResourceSlice>> = slices
        .into_iter()
        .map(Entry::decode)
        .collect::<Result<_, _>>()?;
    let times = claims::results(allocation).iter().filter_map(|result| {
        let pool = slices.iter().filter(|it| is_from(result, it));
        let newest = pool.clone().map(|it| it.spec.pool.generation).max();
        let current = pool.filter(|it| Some(it.spec.pool.generation) == newest);
        let device = current
            .flat_map(|it| &it.spec.devices)
            .flatten()
            .find(|it| it.name == result.device);
        let all = taints::of_device(name(result), device, &rules);
        all.filter(|it| it.effect == "NoExecute")
            .filter_map(|it| tolerated_until(it, result, now))
            .min()
    });
    Ok(times.min())
}

/// `None` for ever.
fn tolerated_until(
    taint: &DeviceTaint,
    result: &DeviceRequestAllocationResult,
    now: Timestamp,
) -> Option<Timestamp> {
    let matching = result
        .tolerations
        .iter()
        .flatten()
        .filter(|it| taints::tolerates(it, taint));
    // `None` sorts first, so a toleration without a limit wins.
    let seconds = matching
        .map(|it| it.toleration_seconds)
        .min()
        .unwrap_or(Some(0))?;
    Some(time::after(
        taint.time_added.as_ref().map_or(now, |it| it.0),
        seconds.max(0),
    ))
}

fn evict(pod: &Pod, now: Timestamp, plan: &mut Plan) {
    if pods::condition(pod, "DisruptionTarget").is_none_or(|it| it.status != "True") {
        let message = "Device Taint manager: deleting due to NoExecute taint";
        plan.push(Action::update_status(&disrupted(
            pod,
            "DeletionByDeviceTaintManager",
            message,
            now,
        )));
    }
    plan.push(Action::delete(pod).noted(Note {
        about: reference(pod),
        done: (
            "DeviceTaintManagerEviction",
            "Marking for deletion".to_owned(),
        ),
        failed: ("", String::new()),
    }));
}
