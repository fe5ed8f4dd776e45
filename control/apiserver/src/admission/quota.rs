//! Charges a write to its namespace's ResourceQuotas. Upstream:
//! apiserver/pkg/admission/plugin/resourcequota.
//!
//! A quota's `status.used` is raised in the same transaction that stores the object, so concurrent
//! writers cannot exceed a limit together. This plugin computes the increase, which is called a
//! *charge*. The module `resource_quota` commits the charge. Admission never lowers the usage: the
//! quota controller does that later.
//!
//! For example, resizing a pod's CPU request from 200m to 500m charges 300m to each quota that
//! covers the pod and limits `requests.cpu`. Resizing it back charges nothing.

use super::{Admission, New, Old};
use crate::quota::resource_quota::ledger::Charge;
use caravel_api::{ApiError, Kind, ObjectMetaExt, ObjectName, time};
use caravel_pod::resources::{self, ResourceList, parse_limits, parse_requests};
use caravel_pod::spec::containers;
use caravel_registry::policy::{extended_usage, usage};
use k8s_openapi::api::core::v1::{Pod, PodSpec, ResourceQuota, ResourceRequirements};
use k8s_openapi::api::resource::v1::ResourceClaim;

/// Adds a charge to `write` for each quota whose usage the write raises. `old` is the stored
/// object, which is `None` in a creation.
pub(super) fn charge(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let target = write.target;
    let Some(object) = object.as_deref() else {
        return Ok(());
    };
    if !target.resource_type.is_namespaced() || !matches!(target.subresource, "" | "resize") {
        return Ok(());
    }
    let is_creation = old.is_none();
    let quotas = write.all::<ResourceQuota>()?;
    // Creating an object that exists must fail with AlreadyExists, not with a quota error.
    if !quotas.is_empty() && is_creation && write.snapshot.entry(&target.key()).is_some() {
        return Err(ApiError::already_exists(
            &target.resource_type,
            &target.name,
        ));
    }
    for quota in quotas {
        let scopes = usage::scopes(&quota);
        if !usage::covers(&scopes, object.as_any()) {
            continue;
        }
        let name = quota.metadata.name();
        let hard = resources::read(quota.spec.as_ref().and_then(|spec| spec.hard.as_ref()));
        // A new pod must specify each CPU or memory value that the quota limits.
        if is_creation
            && let Some(pod) = object.typed::<Pod>().and_then(|pod| pod.spec.as_ref())
            && let Some(missing) = missing_requirements(pod, &hard)
        {
            return Err(write.forbidden(format!("failed quota: {name}: must specify {missing}")));
        }
        let now = time::now();
        // An object that only now enters the quota's scopes had no usage in this quota before.
        let before = old
            .filter(|old| usage::covers(&scopes, old.as_any()))
            .map(|old| usage::of_object(&target.resource_type, old.as_any(), now))
            .unwrap_or_default();
        let mut after = usage::of_object(&target.resource_type, object.as_any(), now);
        if is_creation && let Some(claim) = object.typed::<ResourceClaim>() {
            after.extend(as_extended(write, claim));
        }
        let increase = limited_increase(&before, after, &hard);
        if increase.is_empty() {
            continue;
        }
        let charge = Charge::new(quota, hard, increase).map_err(|why| write.forbidden(why))?;
        write.charges.push(charge);
    }
    Ok(())
}

/// Subtracts `before` from `after`, and keeps the resources that grow and that `hard` limits.
fn limited_increase(
    before: &ResourceList,
    mut after: ResourceList,
    hard: &ResourceList,
) -> ResourceList {
    after.retain(|resource, amount| {
        if let Some(old_amount) = before.get(resource) {
            *amount = amount.sub(old_amount);
        }
        hard.contains_key(resource) && amount.nanos() > 0
    });
    after
}

/// A ResourceClaim's usage in terms of extended resources. The scheduler may create a claim for a
/// pod's extended resources. The pod was already charged for those resources, so they are not
/// counted again.
fn as_extended(write: &Admission<'_>, claim: &ResourceClaim) -> ResourceList {
    // Only the scheduler is trusted to say that a claim provides a pod's extended resources.
    let uid = extended_usage::backed_pod_uid(claim)
        .filter(|_| write.user.name == "system:kube-scheduler");
    let pod = uid.and_then(|uid| {
        write
            .snapshot
            .by_uid(uid)
            .filter(|entry| Pod::resource_type().prefix(None).contains(&entry.key))?
            .decode::<Pod>()
            .ok()
    });
    let class = |name: &str| {
        write
            .snapshot
            .get(&ObjectName::cluster(name))
            .ok()
            .flatten()
    };
    extended_usage::of_claim(claim, class, pod.as_deref(), time::now())
}

/// Lists the requests and limits that the quota requires and containers omit, as in
/// `limits.cpu for: a,b; limits.memory for: a`.
fn missing_requirements(pod: &PodSpec, hard: &ResourceList) -> Option<String> {
    let specifies = |resources: &Option<ResourceRequirements>, name: &str| {
        usage::by_quota_names(
            parse_requests(resources.as_ref()),
            parse_limits(resources.as_ref()),
        )
        .contains_key(name)
    };
    let mut missing = Vec::new();
    // `COMPUTE` lists the CPU and memory resources. A pod-level value is enough for all containers.
    for name in usage::COMPUTE
        .iter()
        .filter(|name| hard.contains_key(**name) && !specifies(&pod.resources, name))
    {
        let omitting: Vec<&str> = containers(pod)
            .filter(|container| !specifies(&container.resources, name))
            .map(|container| container.name.as_str())
            .collect();
        if !omitting.is_empty() {
            missing.push(format!("{name} for: {}", omitting.join(",")));
        }
    }
    (!missing.is_empty()).then(|| missing.join("; "))
}
