//! Implements the reclaim policy `Recycle`: a pod deletes the volume's contents, and the volume
//! becomes available again.
//!
//! Follows `pkg/volume/util/recyclerclient` and `NewPersistentVolumeRecyclerPodTemplate`. Only
//! `hostPath` and `nfs` volumes can be recycled.

use caravel_api::storage::annotation;
use caravel_api::{ObjectMetaExt, ObjectName, time};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{
    Affinity, Container, NodeAffinity, PersistentVolume, Pod, PodSpec, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, ReconcileContext};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};
use crate::names;
use crate::storage::actions::{self, COMPONENT};
use crate::storage::binding;
use crate::workload::{adoption, pods};

const NAMESPACE: &str = "default";
const POD_NAME_PREFIX: &str = "recycler-for-";
/// The annotation on a recycler pod that holds the UID of the claim whose data it deletes.
const CLAIM_ANNOTATION: &str = "caravel.io/recycled-claim";
const IMAGE: &str = "busybox:1.36";
const SCRUB_SCRIPT: &str = "test -e /scrub && find /scrub -mindepth 1 -maxdepth 1 -exec rm -rf {} + && test -z \"$(ls -A /scrub)\" || exit 1";
/// The `activeDeadlineSeconds` of a recycler pod.
const DEADLINE_SECONDS: i64 = 300;
/// The seconds from a failed pod's creation to the next attempt.
const RETRY_SECONDS: i64 = 60;

/// Handles a change of a pod. If it is a recycler pod, returns the name of its volume, so that the
/// volume is reconciled.
pub fn volume_of(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    if meta.namespace != NAMESPACE {
        return Vec::new();
    }
    let Some(volume_name) = meta.name.strip_prefix(POD_NAME_PREFIX) else {
        return Vec::new();
    };
    let mut volumes = vec![ObjectName::cluster(volume_name)];
    // The volume's name may have been shortened in the pod's name, so the pod's owner is returned
    // too.
    if let Some(owner) = meta.controller()
        && owner.kind == "PersistentVolume"
        && owner.name != volume_name
    {
        volumes.push(ObjectName::cluster(owner.name.as_str()));
    }
    volumes
}

/// Plans the next step of recycling: creates the pod, or acts on its result.
pub fn recycle(
    cluster: &Cluster,
    volume: &PersistentVolume,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(wanted) = recycler_pod(volume) else {
        let why = "No recycler plugin found for the volume!";
        return Ok(actions::failed(volume, "VolumeFailedRecycle", why));
    };
    let name = wanted.metadata.name().to_owned();
    let Some(pod) = cluster.get::<Pod>(&ObjectName::new(NAMESPACE, name))? else {
        return Ok(Plan::of(vec![Action::create(&wanted)]));
    };
    if !has_same_volume_and_claim(&pod, &wanted) {
        // The pod was for an earlier claim of the volume, or is not a recycler pod. Its result says
        // nothing about the volume's current data, so delete the pod.
        if pod.metadata.deletion_timestamp.is_some() {
            return Ok(Plan::nothing());
        }
        return Ok(Plan::of(vec![Action::delete(&*pod)]));
    }
    let event = |reason: &str, message: &str| {
        Action::Emit(EventRecord::normal(
            reference(volume),
            COMPONENT,
            reason,
            message,
        ))
    };
    Ok(match pods::phase(&pod) {
        "Succeeded" => Plan::of(vec![
            Action::update(&binding::unbound(volume)),
            event("VolumeRecycled", "Volume recycled"),
            Action::delete(&*pod),
        ]),
        "Failed" => {
            let why = pod
                .status
                .as_ref()
                .and_then(|status| status.message.clone())
                .unwrap_or_else(|| "the recycler pod could not empty the volume".to_owned());
            let mut plan = actions::failed(
                volume,
                "VolumeFailedRecycle",
                &format!("Recycle failed: {why}"),
            );
            let created = pod.metadata.creation_timestamp.as_ref();
            let retry_at = time::after(created.map_or(context.now, |time| time.0), RETRY_SECONDS);
            if retry_at <= context.now {
                plan.push(Action::delete(&*pod));
            } else {
                plan.again(retry_at);
            }
            plan
        }
        _ => Plan::nothing(),
    })
}

fn has_same_volume_and_claim(a: &Pod, b: &Pod) -> bool {
    let owner_uid = |pod: &Pod| Some(pod.metadata.owner_references.as_ref()?.first()?.uid.clone());
    annotation(&a.metadata, CLAIM_ANNOTATION) == annotation(&b.metadata, CLAIM_ANNOTATION)
        && owner_uid(a) == owner_uid(b)
}

/// Builds the recycler pod for a volume, or returns `None` if its type cannot be recycled.
fn recycler_pod(volume: &PersistentVolume) -> Option<Pod> {
    let spec = volume.spec.clone().unwrap_or_default();
    if spec.host_path.is_none() && spec.nfs.is_none() {
        return None;
    }
    let pod_volume_name = "vol".to_owned();
    let claim_uid = spec
        .claim_ref
        .and_then(|claim| claim.uid)
        .unwrap_or_default();
    let affinity = spec.node_affinity.map(|affinity| Affinity {
        node_affinity: Some(NodeAffinity {
            required_during_scheduling_ignored_during_execution: affinity.required,
            ..NodeAffinity::default()
        }),
        ..Affinity::default()
    });
    Some(Pod {
        metadata: ObjectMeta {
            name: Some(names::shortened(
                &format!("{POD_NAME_PREFIX}{}", volume.metadata.name()),
                names::MAX_NAME,
            )),
            namespace: Some(NAMESPACE.to_owned()),
            annotations: Some([(CLAIM_ANNOTATION.to_owned(), claim_uid)].into()),
            owner_references: Some(vec![adoption::controller_reference(volume)]),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec {
            active_deadline_seconds: Some(DEADLINE_SECONDS),
            affinity,
            restart_policy: Some("Never".to_owned()),
            containers: vec![Container {
                name: "pv-recycler".to_owned(),
                image: Some(IMAGE.to_owned()),
                command: Some(vec!["/bin/sh".to_owned()]),
                args: Some(vec!["-c".to_owned(), SCRUB_SCRIPT.to_owned()]),
                volume_mounts: Some(vec![VolumeMount {
                    name: pod_volume_name.clone(),
                    mount_path: "/scrub".to_owned(),
                    ..VolumeMount::default()
                }]),
                ..Container::default()
            }],
            volumes: Some(vec![Volume {
                name: pod_volume_name,
                host_path: spec.host_path,
                nfs: spec.nfs,
                ..Volume::default()
            }]),
            ..PodSpec::default()
        }),
        status: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_volume_name_gives_a_valid_pod_name() {
        let volume = serde_json::json!({"metadata": {"name": "v".repeat(253)}, "spec": {"hostPath": {"path": "/v"}}});
        let pod = recycler_pod(&serde_json::from_value(volume).unwrap()).unwrap();
        assert!(caravel_api::names::dns_subdomain(pod.metadata.name()).is_empty());
    }
}
