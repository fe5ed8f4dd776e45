//! Creates a pod's ResourceClaims from their templates, and reserves allocated claims for a pod that bypassed the scheduler.
//!
//! Follows `pkg/controller/resourceclaim`.
//!
//! In this file, a *claim* is a ResourceClaim, and an *entry* of a pod is an item of its
//! `spec.resourceClaims`. (`caravel_store::Entry` is unrelated: it is an object as the store holds
//! it.) A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order.

use std::collections::HashMap;
use std::sync::Arc;

use caravel_api::{Kind, ObjectMetaExt, ObjectName};
use caravel_store::{Index, Undecodable};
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
    let pod = stored
        .meta
        .node
        .as_ref()
        .and_then(|_| claims::claiming_pod(stored));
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
    let can_be_reserved = |stored: &Arc<caravel_store::Entry>| {
        stored.decode::<ResourceClaim>().is_ok_and(|claim| {
            claims::allocation(&claim).is_some() && claims::consumers(&claim).len() < MAX_CONSUMERS
        })
    };
    if !can_be_reserved(changed.entry) || changed.previous.is_some_and(can_be_reserved) {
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

/// The pods that name the changed object.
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
    let pod = cluster.get::<Pod>(key)?;
    let Some(pod) =
        pod.filter(|pod| pod.metadata.deletion_timestamp.is_none() && !claims::is_done(pod))
    else {
        return Ok(Plan::nothing());
    };
    let mut plan = Plan::nothing();
    // The failure of an isolated group of writes does not stop the rest of the plan.
    plan.isolate(generate(cluster, &pod)?.actions);
    if !claims::is_bound(&pod) {
        return Ok(plan);
    }
    let uid = pod.metadata.uid();
    for name in claims::names(&pod) {
        if let Some(claim) =
            cluster.get::<ResourceClaim>(&ObjectName::new(key.namespace.clone(), name))?
            && claims::allocation(&claim).is_some()
            && claim.metadata.deletion_timestamp.is_none()
            && claims::consumers(&claim).len() < MAX_CONSUMERS
            && !claims::is_reserved_for(&claim, uid)
        {
            plan.isolate([Action::update_status(&claims::reserved_for(&claim, &pod))]);
        }
    }
    Ok(plan)
}

/// Creates the missing claims. When none is missing, records their names in the pod's status.
fn generate(cluster: &Cluster, pod: &Pod) -> Result<Plan, Undecodable> {
    let namespace = name_of(pod).namespace;
    let in_namespace = |name: &str| ObjectName::new(namespace.clone(), name);
    let (recorded, owned) = (claims::generated_names(pod), owned(cluster, pod));
    // `found` will hold the claims that already exist but that the status does not record yet.
    let (mut plan, mut found) = (Plan::nothing(), HashMap::new());
    let failed = |message| {
        let event =
            EventRecord::warning(reference(pod), "resource-claim-controller", FAILED, message);
        Ok(Plan::of(vec![Action::Emit(event)]))
    };
    let entries = claims::entries(pod).iter();
    if entries
        .filter(|entry| entry.resource_claim_template_name.is_some())
        .count()
        > claims::MAX_CLAIMS
    {
        return failed(format!(
            "pod has more than {} claims from templates",
            claims::MAX_CLAIMS
        ));
    }
    for entry in claims::entries(pod) {
        let Some(template) = &entry.resource_claim_template_name else {
            continue;
        };
        let needs_no_new_claim = match recorded.get(entry.name.as_str()) {
            Some(Some(name)) => (cluster.get(&in_namespace(name))?)
                .is_some_and(|claim| claims::is_owned_by(&claim, pod)),
            // The status says that this entry needs no claim.
            Some(None) => true,
            None => false,
        };
        if needs_no_new_claim || plan.actions.len() == MAX_CREATES {
            continue;
        }
        if let Some(name) = owned.get(&entry.name) {
            found.insert(entry.name.as_str(), name.as_str());
        } else if let Some(template) = cluster.get(&in_namespace(template))? {
            plan.push(create(pod, &entry.name, &template));
        } else {
            let message = format!(
                "PodResourceClaim {}: resource claim template {template:?}: resourceclaimtemplate.resource.k8s.io {template:?} not found",
                entry.name
            );
            return failed(message);
        }
    }
    if plan.actions.is_empty() && !found.is_empty() {
        let mut changed = pod.clone();
        let statuses = &mut changed
            .status
            .get_or_insert_default()
            .resource_claim_statuses;
        let statuses = statuses.get_or_insert_default();
        statuses.retain(|status| !found.contains_key(status.name.as_str()));
        statuses.extend(claims::entries(pod).iter().filter_map(|entry| {
            Some(PodResourceClaimStatus {
                resource_claim_name: Some((*found.get(entry.name.as_str())?).to_owned()),
                name: entry.name.clone(),
            })
        }));
        plan.push(Action::update_status(&changed));
    }
    Ok(plan)
}

/// The names of the pod's generated claims, by entry.
fn owned(cluster: &Cluster, pod: &Pod) -> HashMap<String, String> {
    let range = ResourceClaim::resource_type().prefix(pod.metadata.namespace.as_deref());
    let dependents = cluster.owned_by(pod.metadata.uid());
    let mut all = HashMap::new();
    for claim in
        decoded::<ResourceClaim, _>(dependents.filter(|stored| range.contains(&stored.key)))
    {
        let entry = claim
            .metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(ENTRY_ANNOTATION));
        if let Some(entry) = entry.filter(|_| claims::is_owned_by(&claim, pod)) {
            all.insert(entry.clone(), name_of(&*claim).name);
        }
    }
    all
}

fn create(pod: &Pod, entry: &str, template: &ResourceClaimTemplate) -> Action {
    let template = template.spec.clone().unwrap_or_default();
    let (template_metadata, mut metadata) = (
        template.metadata.unwrap_or_default(),
        claims::generated(pod, entry),
    );
    metadata.labels = template_metadata.labels;
    let annotations = metadata
        .annotations
        .insert(template_metadata.annotations.unwrap_or_default());
    annotations.insert(ENTRY_ANNOTATION.to_owned(), entry.to_owned());
    let claim = ResourceClaim {
        metadata,
        spec: template.spec,
        status: None,
    };
    // Emit an Event only on failure: an empty reason emits none. `{error}` is filled in when the
    // write fails.
    Action::create(&claim).with_events(WriteEvents {
        about: reference(pod),
        on_success: ("", String::new()),
        on_failure: (
            FAILED,
            format!("PodResourceClaim {entry}: create ResourceClaim: {{error}}"),
        ),
    })
}
