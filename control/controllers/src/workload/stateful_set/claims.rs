//! Creates the PersistentVolumeClaims of a StatefulSet's pods before the pods, and applies the
//! set's retention policy to the claims.
//!
//! Follows `pkg/controller/statefulset/stateful_pod_control.go`. A claim that is to be deleted with
//! the set or with a pod gets that object as its owner, so the garbage collector deletes the claim.
//!
//! ```text
//! whenScaled: Delete, and the pod's ordinal is out of range   the pod owns its claims
//! otherwise, whenDeleted: Delete                              the set owns them
//! otherwise                                                   neither owns them
//! ```
//!
//! The functions here write nothing themselves. They add API writes to a `Plan`.

use std::collections::BTreeSet;

use caravel_api::{Kind, ObjectMetaExt, ObjectName};
use caravel_store::Undecodable;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use super::{IDENTITY, StatefulSetWithPods, member};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, WriteEvents, reference};
use crate::query::ownership::OwnerId;
use crate::workload::adoption;

/// Returns the name of each claim template, paired with the name of the claim that the pod
/// `ordinal` gets from that template.
pub fn names(set: &StatefulSet, ordinal: i64) -> Vec<(&str, String)> {
    let pod = member::name(set, ordinal);
    let templates = set.spec.volume_claim_templates.iter().flatten();
    let named = templates.filter_map(|template| template.metadata.name.as_deref());
    named.map(|name| (name, format!("{name}-{pod}"))).collect()
}

/// The state of a pod's claims.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Claims {
    Ready,
    /// Some claims are missing, and the plan creates them.
    Creating,
    /// A claim is being deleted, or will be deleted together with the previous pod of this ordinal.
    /// The next pod must wait for a new claim.
    Terminating,
}

/// Creates a pod's missing claims. `budget` is the number of objects that this reconcile may still
/// create. Each planned claim reduces it by one, and the claims beyond it are left for later.
pub fn prepare(
    state: &StatefulSetWithPods<'_>,
    ordinal: i64,
    budget: &mut usize,
    plan: &mut Plan,
) -> Result<Claims, Undecodable> {
    let mut missing = Vec::new();
    for (template_index, (_, name)) in names(state.set, ordinal).into_iter().enumerate() {
        let Some(found) = get(state, &name)? else {
            missing.push((template_index, name));
            continue;
        };
        let pod = state.pods.get(&ordinal);
        let is_deleted_with_pod = retention_policy(state).deletes_on_scale_down
            && has_owner(&found, &ClaimOwner::pod(state, ordinal));
        // If the pod that owned the claim no longer exists, the garbage collector is about to
        // delete the claim.
        if pod.is_none() && is_deleted_with_pod {
            return Ok(Claims::Terminating);
        }
        if found.metadata.deletion_timestamp.is_some() {
            if pod.is_none() {
                let message = format!(
                    "Create Pod {} in StatefulSet {} failed error: pvc {name} is being deleted",
                    member::name(state.set, ordinal),
                    state.set.metadata.name()
                );
                plan.push(warning(state, "FailedCreate", message));
            }
            return Ok(Claims::Terminating);
        }
    }
    if missing.is_empty() {
        return Ok(Claims::Ready);
    }
    missing.truncate(*budget);
    *budget -= missing.len();
    for (template_index, name) in missing {
        // The claim is built only when its write is sent, so the closure needs an `Arc` of the set.
        let set = state.shared.clone();
        let owner = required_owner(state, ordinal).map(|owner| owner.reference);
        plan.push(Action::create_later(move || {
            let about = format!(
                "Pod {} in StatefulSet {}",
                member::name(&set, ordinal),
                set.metadata.name()
            );
            // The Events that report the result. The engine replaces `{error}` with the error.
            let write_events = WriteEvents {
                about: reference(&*set),
                on_success: (
                    "SuccessfulCreate",
                    format!("Create Claim {name} {about} success"),
                ),
                on_failure: (
                    "FailedCreate",
                    format!("Create Claim {name} for {about} failed error: {{error}}"),
                ),
            };
            Action::create(&new_claim(
                &set,
                template_index,
                name.clone(),
                owner.clone(),
            ))
            .with_events(write_events)
        }));
    }
    Ok(Claims::Creating)
}

fn warning(state: &StatefulSetWithPods<'_>, reason: &str, message: String) -> Action {
    Action::Emit(EventRecord::warning(
        reference(state.set),
        IDENTITY,
        reason,
        message,
    ))
}

fn get(
    state: &StatefulSetWithPods<'_>,
    name: &str,
) -> Result<Option<std::sync::Arc<PersistentVolumeClaim>>, Undecodable> {
    let namespace = state.set.metadata.namespace.clone();
    state
        .cluster
        .get(&ObjectName::new(namespace.unwrap_or_default(), name))
}

/// Builds a claim from one of the set's templates.
fn new_claim(
    set: &StatefulSet,
    template_index: usize,
    name: String,
    owner: Option<OwnerReference>,
) -> PersistentVolumeClaim {
    let templates = set
        .spec
        .volume_claim_templates
        .as_deref()
        .unwrap_or_default();
    let template = &templates[template_index];
    let mut labels = template.metadata.labels.clone().unwrap_or_default();
    labels.extend(set.spec.selector.match_labels.clone().unwrap_or_default());
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: set.metadata.namespace.clone(),
            annotations: template.metadata.annotations.clone(),
            finalizers: template.metadata.finalizers.clone(),
            labels: Some(labels),
            owner_references: owner.map(|owner| vec![owner]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// The set's `persistentVolumeClaimRetentionPolicy`.
struct RetentionPolicy {
    /// `whenDeleted` is `Delete`: claims are deleted with the set.
    deletes_with_set: bool,
    /// `whenScaled` is `Delete`: claims are deleted with a pod that a scale-down removes.
    deletes_on_scale_down: bool,
}

fn retention_policy(state: &StatefulSetWithPods<'_>) -> RetentionPolicy {
    let policy = &state.spec.persistent_volume_claim_retention_policy;
    let policy = policy.clone().unwrap_or_default();
    let deletes = |policy: Option<String>| policy.as_deref() == Some("Delete");
    RetentionPolicy {
        deletes_with_set: deletes(policy.when_deleted),
        deletes_on_scale_down: deletes(policy.when_scaled),
    }
}

/// The StatefulSet, or one of its pods, as an owner of PersistentVolumeClaims.
struct ClaimOwner {
    reference: OwnerReference,
}

impl ClaimOwner {
    fn set(state: &StatefulSetWithPods<'_>) -> Self {
        ClaimOwner {
            reference: adoption::controller_reference(state.set),
        }
    }

    /// The pod with this ordinal. The reference has an empty UID if the pod does not exist.
    fn pod(state: &StatefulSetWithPods<'_>, ordinal: i64) -> Self {
        let reference = match state.pods.get(&ordinal) {
            Some(pod) => adoption::controller_reference(&**pod),
            None => OwnerReference {
                api_version: Pod::resource_type().api_version(),
                kind: Pod::resource_type().kind.to_owned(),
                name: member::name(state.set, ordinal),
                ..OwnerReference::default()
            },
        };
        ClaimOwner { reference }
    }

    /// Whether the reference names this owner, regardless of its UID.
    fn is_named_by(&self, owner: &OwnerReference) -> bool {
        let identity = |owner: &OwnerReference| {
            (
                owner.api_version.clone(),
                owner.kind.clone(),
                owner.name.clone(),
            )
        };
        identity(owner) == identity(&self.reference)
    }
}

fn has_owner(claim: &PersistentVolumeClaim, claim_owner: &ClaimOwner) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| claim_owner.is_named_by(owner))
}

/// The owner that the retention policy requires for this pod's claims, if any.
fn required_owner(state: &StatefulSetWithPods<'_>, ordinal: i64) -> Option<ClaimOwner> {
    let policy = retention_policy(state);
    if policy.deletes_on_scale_down && !state.ordinal_range().contains(&ordinal) {
        Some(ClaimOwner::pod(state, ordinal))
    } else {
        policy.deletes_with_set.then(|| ClaimOwner::set(state))
    }
}

/// Updates the owner references of a pod's claims to match the retention policy.
///
/// It removes the references to the set and the pod, and adds the [`required_owner`]. If a claim
/// has a conflicting owner, it emits a warning and adds no reference.
pub fn apply_retention_policy(
    state: &StatefulSetWithPods<'_>,
    ordinal: i64,
    plan: &mut Plan,
) -> Result<(), Undecodable> {
    let required = required_owner(state, ordinal).map(|claim_owner| claim_owner.reference);
    let set_and_pod = [ClaimOwner::set(state), ClaimOwner::pod(state, ordinal)];
    let policy = retention_policy(state);
    let always_retains_claims = !policy.deletes_with_set && !policy.deletes_on_scale_down;
    let has_our_name =
        |owner: &OwnerReference| set_and_pod.iter().any(|ours| ours.is_named_by(owner));
    let has_our_uid = |owner: &OwnerReference| {
        set_and_pod
            .iter()
            .any(|ours| ours.reference.uid == owner.uid)
    };
    // Two kinds of owners conflict with the policy: an unrelated controller, and a deleted set or
    // pod that had the same name as ours, but another UID.
    let is_other_controller =
        |owner: &OwnerReference| owner.controller == Some(true) && !has_our_name(owner);
    let is_stale_owner = |owner: &OwnerReference| {
        set_and_pod
            .iter()
            .any(|ours| ours.is_named_by(owner) && ours.reference.uid != owner.uid)
    };
    for (_, name) in names(state.set, ordinal) {
        let Some(found) = get(state, &name)? else {
            continue;
        };
        let owners = found.metadata.owner_references.clone().unwrap_or_default();
        // Other owners matter only if the policy deletes claims in some case.
        let conflicts = !always_retains_claims
            && owners
                .iter()
                .any(|owner| is_other_controller(owner) || is_stale_owner(owner));
        if conflicts {
            let message = format!(
                "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts as a manging controller, the retention policy is ignored for this claim"
            );
            plan.push(warning(state, "ConflictingController", message));
            // Leave a claim with a stale owner unchanged. Without its references to our set and
            // pod, it might have no live owner left, and the garbage collector would delete it.
            if owners.iter().any(is_stale_owner) {
                continue;
            }
        }
        let mut new_owners: Vec<OwnerReference> = owners
            .iter()
            .filter(|owner| !has_our_uid(owner))
            .cloned()
            .collect();
        if !conflicts && let Some(required) = &required {
            new_owners.push(required.clone());
        }
        let is_unchanged = new_owners.len() == owners.len()
            && new_owners.iter().all(|owner| owners.contains(owner));
        let key = PersistentVolumeClaim::resource_type().key(found.metadata.namespace(), &name);
        if !is_unchanged && let Some(entry) = state.cluster.entry(&key) {
            plan.push(Action::update_stored(
                entry,
                move |claim: &mut PersistentVolumeClaim| {
                    claim.metadata.owner_references =
                        (!new_owners.is_empty()).then(|| new_owners.clone());
                },
            ));
        }
    }
    Ok(())
}

/// Removes the set's owner reference from its claims if `whenDeleted` is `Retain`, even from claims
/// whose pod is missing or unhealthy. Returns whether any update was planned.
pub fn release(state: &StatefulSetWithPods<'_>, plan: &mut Plan) -> Result<bool, Undecodable> {
    if retention_policy(state).deletes_with_set {
        return Ok(false);
    }
    let templates = state.spec.volume_claim_templates.iter().flatten();
    let templates: BTreeSet<&str> = templates
        .filter_map(|template| template.metadata.name.as_deref())
        .collect();
    let set_id = OwnerId::from(&state.set.metadata);
    let actions_before = plan.actions.len();
    // These are the stored entries of the claims that the set owns.
    for entry in set_id.entries::<PersistentVolumeClaim>(state.cluster) {
        let template = template_name(state.set, &entry.meta.name);
        if template.is_some_and(|template| templates.contains(template)) {
            let uid = set_id.uid.to_owned();
            // Fail now if the claim cannot be decoded, because the update decodes it only later.
            entry.decode::<PersistentVolumeClaim>()?;
            plan.push(Action::update_stored(
                entry.clone(),
                move |claim: &mut PersistentVolumeClaim| {
                    let mut owners = claim.metadata.owner_references.take().unwrap_or_default();
                    owners.retain(|owner| owner.uid != uid);
                    claim.metadata.owner_references = (!owners.is_empty()).then_some(owners);
                },
            ));
        }
    }
    Ok(plan.actions.len() > actions_before)
}

/// Returns `<template>` if a claim's name is `<template>-<set>-<ordinal>`, such as `data-web-0`.
fn template_name<'a>(set: &StatefulSet, claim_name: &'a str) -> Option<&'a str> {
    let (_, ordinal) = claim_name.rsplit_once('-')?;
    let pod_name = member::name(set, ordinal.parse().ok()?);
    claim_name.strip_suffix(&format!("-{pod_name}"))
}
