//! Creates the PersistentVolumeClaims of generic ephemeral volumes. The pod owns these claims, so
//! they are deleted with the pod.
//!
//! Follows `pkg/controller/volume/ephemeral`.

use caravel_api::ObjectName;
use caravel_api::storage::claim_of;
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan, WriteEvents, reference};
use crate::query::mentions;
use crate::workload::{adoption, pods};

pub const CONTROLLER: Controller = Controller {
    name: "ephemeral-volume",
    identity: "ephemeral-volume-controller",
    workers: 2,
    // Each handler maps a changed object to the pods to reconcile.
    wakes: &[
        on::<Pod>(with_ephemeral),
        on::<PersistentVolumeClaim>(if_deleted),
    ],
    reconcile,
};

/// When a claim is deleted, enqueues the pods that need a claim with the deleted claim's name. That
/// includes a pod whose claim could not be created because another owner's claim had the name.
fn if_deleted(changed: &Changed<'_>) -> Vec<ObjectName> {
    if !changed.deleted {
        return Vec::new();
    }
    let pods = super::indexes::pods_of(changed.cluster, &changed.name());
    pods.map(|pod| pod.key.object()).collect()
}

/// Enqueues the changed pod if it has an ephemeral volume.
fn with_ephemeral(changed: &Changed<'_>) -> Vec<ObjectName> {
    // `mentions` only searches the pod's JSON text, which saves decoding most pods.
    if changed.deleted
        || changed.meta().is_terminating()
        || !mentions::ephemeral_volume(changed.entry)
    {
        return Vec::new();
    }
    let pod = changed.entry.decode::<Pod>();
    let has_ephemeral = pod.is_ok_and(|pod| {
        let mut volumes = pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| volume.ephemeral.is_some())
    });
    if has_ephemeral {
        itself(changed)
    } else {
        Vec::new()
    }
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(pod) = cluster.get::<Pod>(key)? else {
        return Ok(Plan::nothing());
    };
    let mut plan = Plan::nothing();
    if !pods::is_active(&pod) {
        return Ok(plan);
    }
    for volume in pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
    {
        let template = volume
            .ephemeral
            .as_ref()
            .and_then(|source| source.volume_claim_template.clone());
        let (Some(template), Some(name)) = (template, claim_of(&pod.metadata, volume)) else {
            continue;
        };
        let wanted = ObjectName::new(key.namespace.clone(), name.clone());
        // A claim with this name is left alone even if the pod does not own it. The scheduler
        // reports that conflict.
        if cluster.get::<PersistentVolumeClaim>(&wanted)?.is_some() {
            continue;
        }
        let meta = template.metadata.unwrap_or_default();
        let new = PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: Some(key.namespace.clone()),
                annotations: meta.annotations,
                labels: meta.labels,
                owner_references: Some(vec![adoption::controller_reference(&*pod)]),
                ..ObjectMeta::default()
            },
            spec: Some(template.spec),
            status: None,
        };
        // The empty reason means that success is not reported.
        let write_events = WriteEvents {
            about: reference(&*pod),
            on_success: ("", String::new()),
            on_failure: (
                "FailedCreate",
                format!(
                    "Error creating the claim of volume {:?}: {{error}}",
                    volume.name
                ),
            ),
        };
        plan.push(Action::create(&new).with_events(write_events));
    }
    Ok(plan)
}
