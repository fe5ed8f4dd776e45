//! Creates a pod's ResourceClaims from their templates, and reserves allocated claims for a pod
//! that bypassed the scheduler. Follows `pkg/controller/resourceclaim`.
//!
//! An *entry* of a pod is an item of its `spec.resourceClaims`, which names either a claim or a
//! template. A reconcile writes nothing itself: it returns a `Plan` of the API writes to make.

use std::collections::HashMap;
use std::sync::Arc;

use caravel_api::{Kind, ObjectMetaExt, ObjectName};
use caravel_store::{Entry as StoredObject, Index, Undecodable};
use k8s_openapi::api::core::v1::{Pod, PodResourceClaimStatus};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};

use super::claims::{self, MAX_CONSUMERS};
use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{
    Changed, Controller, ReconcileContext, its_controller, itself, on,
};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, WriteEvents, name_of, reference};

pub const CONTROLLER: Controller = Controller {
    name: "resource-claim",
    identity: "resource-claim-controller",
    workers: 16,
    // For each watched kind, the function that maps a changed object to the pods to reconcile.
    wakes: &[
        on::<Pod>(pod_with_claims),
        on::<ResourceClaim>(pods_of_claim),
        on::<ResourceClaimTemplate>(pods_of_template),
    ],
    reconcile,
};

/// The annotation on a generated claim that names its entry in the pod's `spec.resourceClaims`.
const ENTRY_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
const FAILED: &str = "FailedResourceClaimCreation";
/// The maximum number of claims that one plan creates. The limit is low, because the plan holds a
/// copy of the template for each claim.
const MAX_CREATES: usize = 8;

/// The pods that are bound to a node, by the names of their claims.
static BOUND_BY_CLAIM: Index<Pod> = Index::of_entry(|stored| {
    let is_bound = stored.meta.node.is_some();
    let pod = if is_bound {
        claims::claiming_pod(stored)
    } else {
        None
    };
    let names = pod.iter().flat_map(|pod| claims::names(pod));
    names.map(str::to_owned).collect()
});

/// The pods by the names of the ResourceClaimTemplates that they use.
static BY_TEMPLATE: Index<Pod> = Index::of_entry(|stored| {
    let pod = claims::claiming_pod(stored);
    let entries = pod.iter().flat_map(|pod| claims::entries(pod));
    entries
        .filter_map(|entry| entry.resource_claim_template_name.clone())
        .collect()
});

/// Enqueues the changed pod if it has claims.
fn pod_with_claims(changed: &Changed<'_>) -> Vec<ObjectName> {
    if !changed.deleted
        && claims::claiming_pod(changed.entry).is_some_and(|pod| claims::has_claims(&pod))
    {
        itself(changed)
    } else {
        Vec::new()
    }
}

/// When a template is created, enqueues the pods that may have waited for it. Updates are ignored,
/// because the spec of a template is immutable.
fn pods_of_template(changed: &Changed<'_>) -> Vec<ObjectName> {
    if changed.deleted || changed.previous.is_some() {
        return Vec::new();
    }
    pods_in(&BY_TEMPLATE, changed)
}

/// Enqueues the pod that owns the changed claim. If the claim has just become able to take another
/// reservation, also enqueues the bound pods that name it.
fn pods_of_claim(changed: &Changed<'_>) -> Vec<ObjectName> {
    let owners = its_controller::<Pod>(changed);
    let can_be_reserved = |stored: &Arc<StoredObject>| {
        stored.decode::<ResourceClaim>().is_ok_and(|claim| {
            claims::allocation(&claim).is_some() && claims::consumers(&claim).len() < MAX_CONSUMERS
        })
    };
    let has_become_reservable =
        can_be_reserved(changed.entry) && !changed.previous.is_some_and(can_be_reserved);
    if !has_become_reservable {
        return owners;
    }
    // The scheduler allocates a claim and reserves it in one write. If such a reserved claim is
    // owned by a pod, other pods rarely use it, so the search for them is skipped.
    let is_reserved = (changed.entry.decode::<ResourceClaim>())
        .is_ok_and(|claim| !claims::consumers(&claim).is_empty());
    if is_reserved && !owners.is_empty() {
        return owners;
    }
    [owners, pods_in(&BOUND_BY_CLAIM, changed)].concat()
}

/// The pods that `index` lists under the changed object's name.
fn pods_in(index: &'static Index<Pod>, changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    let pods = changed
        .cluster
        .lookup(index, Some(&meta.namespace), &meta.name);
    pods.map(|pod| pod.key.object()).collect()
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(pod) = cluster.get::<Pod>(key)? else {
        return Ok(Plan::nothing());
    };
    if pod.metadata.deletion_timestamp.is_some() || claims::is_done(&pod) {
        return Ok(Plan::nothing());
    }
    let mut plan = Plan::nothing();
    // The failure of an isolated group of writes does not stop the rest of the plan.
    plan.isolate(plan_generated_claims(cluster, &pod)?.actions);
    if !claims::is_bound(&pod) {
        return Ok(plan);
    }
    // The scheduler reserves the claims of the pods that it binds. A pod that got its node in
    // another way has no reservations, so add them here.
    for name in claims::names(&pod) {
        let claim_name = ObjectName::new(key.namespace.clone(), name);
        let Some(claim) = cluster.get::<ResourceClaim>(&claim_name)? else {
            continue;
        };
        if should_reserve(&claim, &pod) {
            plan.isolate([Action::update_status(&claims::reserved_for(&claim, &pod))]);
        }
    }
    Ok(plan)
}

/// Whether the claim lacks a reservation for the pod, and can take one.
fn should_reserve(claim: &ResourceClaim, pod: &Pod) -> bool {
    claims::allocation(claim).is_some()
        && claim.metadata.deletion_timestamp.is_none()
        && claims::consumers(claim).len() < MAX_CONSUMERS
        && !claims::is_reserved_for(claim, pod.metadata.uid())
}

/// Plans the claims for a pod's templates. That takes at least two reconciles:
///
/// 1. The first creates the missing claims, each with `ENTRY_ANNOTATION` and the pod as its owner.
/// 2. Their creation enqueues the pod again. Once no claim is missing, the generated names are
///    recorded in the pod's `status.resourceClaimStatuses`.
fn plan_generated_claims(cluster: &Cluster, pod: &Pod) -> Result<Plan, Undecodable> {
    let namespace = name_of(pod).namespace;
    let in_namespace = |name: &str| ObjectName::new(namespace.clone(), name);
    // These three maps go from an entry's name to its claim's name.
    let in_status = claims::generated_names(pod);
    let existing = existing_generated_claims(cluster, pod);
    let mut missing_from_status = HashMap::new();

    let template_count = claims::entries(pod)
        .iter()
        .filter(|entry| entry.resource_claim_template_name.is_some())
        .count();
    if template_count > claims::MAX_CLAIMS {
        let message = format!(
            "pod has more than {} claims from templates",
            claims::MAX_CLAIMS
        );
        return Ok(report_failure(pod, message));
    }
    let mut plan = Plan::nothing();
    for entry in claims::entries(pod) {
        let Some(template_name) = &entry.resource_claim_template_name else {
            continue;
        };
        let is_settled = match in_status.get(entry.name.as_str()) {
            // The status names a claim. It is generated again if it is gone or is not this pod's.
            Some(Some(claim_name)) => {
                let claim = cluster.get::<ResourceClaim>(&in_namespace(claim_name))?;
                claim.is_some_and(|claim| claims::is_owned_by(&claim, pod))
            }
            // The status says that this entry needs no claim.
            Some(None) => true,
            // The status does not mention this entry yet.
            None => false,
        };
        if is_settled || plan.actions.len() == MAX_CREATES {
            continue;
        }
        if let Some(claim_name) = existing.get(&entry.name) {
            missing_from_status.insert(entry.name.as_str(), claim_name.as_str());
            continue;
        }
        let Some(template) = cluster.get::<ResourceClaimTemplate>(&in_namespace(template_name))?
        else {
            let message = format!(
                "PodResourceClaim {}: resource claim template {template_name:?}: resourceclaimtemplate.resource.k8s.io {template_name:?} not found",
                entry.name
            );
            return Ok(report_failure(pod, message));
        };
        plan.push(create_claim(pod, &entry.name, &template));
    }
    if plan.actions.is_empty() && !missing_from_status.is_empty() {
        plan.push(record_in_status(pod, &missing_from_status));
    }
    Ok(plan)
}

/// A plan that only emits a warning Event about the pod.
fn report_failure(pod: &Pod, message: String) -> Plan {
    let event = EventRecord::warning(reference(pod), "resource-claim-controller", FAILED, message);
    Plan::of(vec![Action::Emit(event)])
}

/// Writes `claim_names`, which are keyed by entry name, to the pod's status.
fn record_in_status(pod: &Pod, claim_names: &HashMap<&str, &str>) -> Action {
    let mut updated = pod.clone();
    let pod_status = updated.status.get_or_insert_default();
    let statuses = pod_status.resource_claim_statuses.get_or_insert_default();
    statuses.retain(|status| !claim_names.contains_key(status.name.as_str()));
    for entry in claims::entries(pod) {
        if let Some(&claim_name) = claim_names.get(entry.name.as_str()) {
            statuses.push(PodResourceClaimStatus {
                name: entry.name.clone(),
                resource_claim_name: Some(claim_name.to_owned()),
            });
        }
    }
    Action::update_status(&updated)
}

/// The names of the claims that were generated for the pod, by entry name.
fn existing_generated_claims(cluster: &Cluster, pod: &Pod) -> HashMap<String, String> {
    let claim_keys = ResourceClaim::resource_type().prefix(pod.metadata.namespace.as_deref());
    let stored_claims = cluster
        .owned_by(pod.metadata.uid())
        .filter(|stored| claim_keys.contains(&stored.key));
    let mut claim_names = HashMap::new();
    for claim in decoded::<ResourceClaim, _>(stored_claims) {
        let annotations = claim.metadata.annotations.as_ref();
        let Some(entry_name) = annotations.and_then(|all| all.get(ENTRY_ANNOTATION)) else {
            continue;
        };
        if claims::is_owned_by(&claim, pod) {
            claim_names.insert(entry_name.clone(), name_of(&*claim).name);
        }
    }
    claim_names
}

fn create_claim(pod: &Pod, entry_name: &str, template: &ResourceClaimTemplate) -> Action {
    let template_spec = template.spec.clone().unwrap_or_default();
    let template_metadata = template_spec.metadata.unwrap_or_default();
    let mut annotations = template_metadata.annotations.unwrap_or_default();
    annotations.insert(ENTRY_ANNOTATION.to_owned(), entry_name.to_owned());
    let mut metadata = claims::new_claim_metadata(pod, entry_name);
    metadata.labels = template_metadata.labels;
    metadata.annotations = Some(annotations);
    let claim = ResourceClaim {
        metadata,
        spec: template_spec.spec,
        status: None,
    };
    // Emit an Event only on failure: an empty reason emits none. `{error}` is filled in when the
    // write fails.
    Action::create(&claim).with_events(WriteEvents {
        about: reference(pod),
        on_success: ("", String::new()),
        on_failure: (
            FAILED,
            format!("PodResourceClaim {entry_name}: create ResourceClaim: {{error}}"),
        ),
    })
}
