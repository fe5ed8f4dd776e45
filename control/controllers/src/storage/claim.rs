//! Reconciles a PersistentVolumeClaim: binds it to a matching volume, or has one provisioned.
//!
//! Follows `syncClaim` of `pkg/controller/volume/persistentvolume/pv_controller.go`. If a suitable
//! volume is created only later, `volume.rs` matches it with the claim. For a class with
//! `WaitForFirstConsumer`, the scheduler chooses the volume or the node.
//!
//! A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order.
//! Caravel has two built-in provisioners: `local_path` for directories on a node, and `shared_fs`
//! for directories on a network file system.

use caravel_api::storage::{
    BIND_COMPLETED, LOCAL_PATH, OLD_PROVISIONER, PROVISIONED_BY, PROVISIONER, SELECTED_NODE,
    annotation, claim_class, claims_of, default_class, has_class, waits_for_consumer,
};
use caravel_api::{ObjectMetaExt, ObjectName, time};
use caravel_pod::shared_fs::PROVISIONER as SHARED_FS;
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan, name_of};
use crate::query::mentions;
use crate::query::summary::before_and_after;
use crate::storage::actions::{event, warning};
use crate::storage::binding::{self, annotate};
use crate::storage::{indexes, local_path, matching, shared_fs};
use crate::workload::pods;

pub const CONTROLLER: Controller = Controller {
    name: "persistentvolumeclaim-binder",
    identity: "persistent-volume-binder",
    workers: 5,
    // For each watched kind, the function that maps a change to the claims to reconcile. `if_any`
    // skips the changes of pods while the cluster has no claims.
    wakes: &[
        on::<PersistentVolumeClaim>(itself),
        on::<PersistentVolume>(of_volume),
        on::<StorageClass>(of_class),
        on::<Pod>(of_unscheduled).if_any::<PersistentVolumeClaim>(),
    ],
    reconcile,
};

/// The seconds after which the Event of a pending claim is repeated, so that it does not expire.
const REPEAT_EVENT_SECONDS: i64 = 1800;
/// The seconds after which a missing volume is looked up again, as at upstream's resync.
const RESYNC_SECONDS: i64 = 15;

/// Enqueues the claim in a volume's `claimRef`, before and after the change, and the claims whose
/// `volumeName` is this volume.
fn of_volume(changed: &Changed<'_>) -> Vec<ObjectName> {
    let volumes = before_and_after::<PersistentVolume>(changed)
        .into_iter()
        .flatten();
    let naming = indexes::claims_naming(changed.cluster, &changed.meta().name);
    volumes
        .filter_map(|volume| indexes::claim_name(&volume))
        .chain(naming.map(|claim| claim.key.object()))
        .collect()
}

/// Enqueues the unbound claims that have this class, or no class.
fn of_class(changed: &Changed<'_>) -> Vec<ObjectName> {
    let classless = indexes::unbound_claims(changed.cluster, "").filter(|claim| !has_class(claim));
    indexes::unbound_claims(changed.cluster, &changed.meta().name)
        .chain(classless)
        .map(|claim| name_of(&*claim))
        .collect()
}

/// Enqueues the claims of an unschedulable pod, so that each claim's Event names the pod that it
/// waits for.
fn of_unscheduled(changed: &Changed<'_>) -> Vec<ObjectName> {
    if changed.deleted || changed.meta().node.is_some() || !mentions::volume_claim(changed.entry) {
        return Vec::new();
    }
    let Ok(pod) = changed.entry.decode::<Pod>() else {
        return Vec::new();
    };
    let is_unschedulable =
        pods::condition(&pod, "PodScheduled").is_some_and(|condition| condition.status == "False");
    if !is_unschedulable {
        return Vec::new();
    }
    claims_of(&pod)
        .map(|claim| ObjectName::new(changed.meta().namespace.clone(), claim))
        .collect()
}

/// Chooses the function for the claim's state:
///
/// - The binding was completed: [`reconcile_bound`], and then [`expand`] if the request has grown.
/// - The claim names no volume: [`reconcile_unbound`], which may call [`provision`].
/// - The claim names a volume, but is not bound to it yet: [`reconcile_with_volume_name`].
///
/// Each of the three `reconcile_` functions calls [`bind`] if the claim may have the volume.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(claim) = cluster.get::<PersistentVolumeClaim>(key)? else {
        return Ok(Plan::nothing());
    };
    let named_volume = match binding::volume_of(&claim) {
        Some(name) => cluster.get::<PersistentVolume>(&ObjectName::cluster(name))?,
        None => None,
    };
    if annotation(&claim.metadata, BIND_COMPLETED).is_some() {
        let plan = reconcile_bound(&claim, named_volume.as_deref());
        // A volume is expanded only once its binding needs no more writes.
        let needs_expansion = has_phase(&claim, "Bound")
            && plan.actions.is_empty()
            && matching::requested(&claim) > reported_capacity(&claim);
        return match named_volume {
            Some(volume) if needs_expansion => expand(cluster, &claim, &volume, context),
            _ => Ok(plan),
        };
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Ok(Plan::nothing());
    }
    match (binding::volume_of(&claim), named_volume) {
        (None, _) => reconcile_unbound(cluster, &claim, context),
        // The volume that the claim names does not exist yet.
        (Some(_), None) => {
            let mut plan = set_phase(&claim, "Pending");
            plan.again(time::after(context.now, RESYNC_SECONDS));
            Ok(plan)
        }
        (Some(_), Some(volume)) => Ok(reconcile_with_volume_name(&claim, &volume, context)),
    }
}

fn has_phase(claim: &PersistentVolumeClaim, phase: &str) -> bool {
    let status = claim.status.as_ref();
    status.is_some_and(|status| status.phase.as_deref() == Some(phase))
}

fn set_phase(claim: &PersistentVolumeClaim, phase: &str) -> Plan {
    let updated = binding::claim_with_phase(claim, phase, None);
    Plan::of(updated.iter().map(Action::update_status).collect())
}

/// Sets the volume's `claimRef`, and then the claim's `volumeName`. Once both are set, a later
/// reconcile updates the claim's status. Each `binding` function returns the updated object, or
/// `None` if nothing changes.
fn bind(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Plan {
    let mut plan = Plan::nothing();
    if let Some(volume) = binding::volume_to_claim(volume, claim) {
        plan.push(Action::update(&volume));
    }
    if let Some(claim) = binding::claim_to_volume(claim, volume) {
        plan.push(Action::update(&claim));
    } else if plan.actions.is_empty()
        && let Some(claim) = binding::claim_with_phase(claim, "Bound", Some(volume))
    {
        plan.push(Action::update_status(&claim));
    }
    plan
}

/// Reconciles a claim whose binding was completed. If the claim has lost its volume, it becomes
/// Lost and never gets another volume.
fn reconcile_bound(claim: &PersistentVolumeClaim, volume: Option<&PersistentVolume>) -> Plan {
    let lost = |reason: &str, message: &str| {
        let mut plan = Plan::nothing();
        if !has_phase(claim, "Lost") {
            plan = set_phase(claim, "Lost");
            plan.push(warning(claim, reason, message.to_owned()));
        }
        plan
    };
    if binding::volume_of(claim).is_none() {
        return lost(
            "ClaimLost",
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
        );
    }
    let Some(volume) = volume else {
        return lost(
            "ClaimLost",
            "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
        );
    };
    let claim_ref = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.claim_ref.as_ref());
    if claim_ref.is_some_and(|claim_ref| claim_ref.uid != claim.metadata.uid) {
        return lost(
            "ClaimMisbound",
            "Two claims are bound to the same volume, this one is bound incorrectly",
        );
    }
    bind(claim, volume)
}

/// The claim's `status.capacity`, in billionths of a byte, the unit in which quantities are
/// compared.
fn reported_capacity(claim: &PersistentVolumeClaim) -> i128 {
    let capacity = claim
        .status
        .as_ref()
        .and_then(|status| status.capacity.as_ref()?.get("storage"));
    capacity
        .and_then(|amount| caravel_api::Quantity::parse(&amount.0).ok())
        .map_or(0, |amount| amount.nanos())
}

/// Expands the volume of a claim whose request has grown. Admission accepts a larger request only
/// if the class allows expansion.
fn expand(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    // A `shared_fs` volume has neither a node nor a disk quota, so expanding it only means updating
    // its capacity. The local-path code does that for both provisioners.
    let is_shared = annotation(&volume.metadata, PROVISIONED_BY) == Some(SHARED_FS);
    if is_shared || local_path::is_own(volume, context.settings) {
        return local_path::expand(cluster, claim, volume, context);
    }
    let message = "waiting for an external controller to expand this PVC".to_owned();
    Ok(Plan::of(vec![event(claim, "ExternalExpanding", message)]))
}

/// Reconciles an unbound claim whose user set `volumeName`.
fn reconcile_with_volume_name(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    context: &ReconcileContext<'_>,
) -> Plan {
    let name = volume.metadata.name();
    // `is_reserved` means that the volume's `claimRef` already names this claim.
    let refusal = if matching::is_reserved(volume, claim) {
        None
    } else if volume
        .spec
        .as_ref()
        .is_some_and(|spec| spec.claim_ref.is_some())
    {
        Some((
            "FailedBinding",
            format!("volume {name:?} already bound to a different claim."),
        ))
    } else {
        matching::unfit(volume, claim).map(|why| {
            (
                "VolumeMismatch",
                format!("Cannot bind to requested volume {name:?}: {why}"),
            )
        })
    };
    let Some((reason, message)) = refusal else {
        return bind(claim, volume);
    };
    let mut plan = set_phase(claim, "Pending");
    plan.push(warning(claim, reason, message));
    plan.again(time::after(context.now, REPEAT_EVENT_SECONDS));
    plan
}

/// Reconciles a claim that names no volume: binds it to the best match, or has a volume
/// provisioned.
fn reconcile_unbound(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let class_name = claim_class(claim);
    let class = cluster.get::<StorageClass>(&ObjectName::cluster(class_name))?;
    let waits_for_pod = class.as_deref().is_some_and(waits_for_consumer);
    // The candidates are the volumes whose `claimRef` names the claim, and the class's free
    // volumes. If the class waits for a pod, the scheduler chooses among the free volumes instead.
    let free = (!waits_for_pod).then(|| indexes::free_volumes(cluster, class_name));
    let volumes = indexes::volumes_of(cluster, &name_of(claim)).chain(free.into_iter().flatten());
    if let Some(volume) = matching::best(volumes, claim, waits_for_pod) {
        return Ok(bind(claim, &volume));
    }
    if !has_class(claim) {
        let classes: Vec<_> = cluster.list_small_kind::<StorageClass>(None).collect();
        // A class became the default after the claim was created.
        if let Some(class) = default_class(classes.iter().map(|class| &**class)) {
            let mut with_class = claim.clone();
            let spec = with_class.spec.get_or_insert_default();
            spec.storage_class_name.clone_from(&class.metadata.name);
            return Ok(Plan::of(vec![Action::update(&with_class)]));
        }
    }
    let mut plan = if waits_for_pod && annotation(&claim.metadata, SELECTED_NODE).is_none() {
        let (reason, message) = waiting_event(cluster, claim);
        Plan::of(vec![event(claim, reason, message)])
    } else if class_name.is_empty() {
        let message = "no persistent volumes available for this claim and no storage class is set";
        Plan::of(vec![event(claim, "FailedBinding", message.to_owned())])
    } else {
        provision(cluster, claim, class.as_deref(), context)?
    };
    plan.again(time::after(context.now, REPEAT_EVENT_SECONDS));
    Ok(plan)
}

/// The reason and message of the Event for a claim whose class has `WaitForFirstConsumer`.
fn waiting_event(cluster: &Cluster, claim: &PersistentVolumeClaim) -> (&'static str, String) {
    let unscheduled = indexes::pods_of(cluster, &name_of(claim))
        .filter(|pod| pod.meta.node.as_deref().is_none_or(str::is_empty));
    let waiting: Vec<String> = decoded::<Pod, _>(unscheduled)
        .filter(|pod| !pods::is_terminal(pod))
        .map(|pod| name_of(&*pod).name)
        .collect();
    match waiting.as_slice() {
        [] => (
            "WaitForFirstConsumer",
            "waiting for first consumer to be created before binding".to_owned(),
        ),
        [pod] => (
            "WaitForPodScheduled",
            format!("waiting for pod {pod} to be scheduled"),
        ),
        pods => (
            "WaitForPodScheduled",
            format!("waiting for pods {} to be scheduled", pods.join(",")),
        ),
    }
}

fn provision(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
    class: Option<&StorageClass>,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let failed = |why: String| Ok(Plan::of(vec![warning(claim, "ProvisioningFailed", why)]));
    let Some(class) = class else {
        let name = claim_class(claim);
        return failed(format!("storageclass.storage.k8s.io {name:?} not found"));
    };
    let provisioner = class.provisioner.as_str();
    // These names stand for upstream's in-tree volume plugins, none of which provisions here.
    if provisioner.starts_with("kubernetes.io/") {
        let mut why = format!("no volume plugin matched name: {provisioner}");
        if provisioner == "kubernetes.io/glusterfs" {
            why = format!("{why}; use the provisioner {SHARED_FS} with type: glusterfs");
        }
        return failed(why);
    }
    let mut plan = Plan::nothing();
    // These annotations tell an external provisioner that the claim is meant for it.
    let is_annotated = annotation(&claim.metadata, PROVISIONER) == Some(provisioner);
    if !is_annotated {
        let mut annotated = claim.clone();
        annotate(&mut annotated.metadata, OLD_PROVISIONER, provisioner);
        annotate(&mut annotated.metadata, PROVISIONER, provisioner);
        plan.push(Action::update(&annotated));
    }
    if provisioner == LOCAL_PATH && context.settings.local_storage {
        // The update that annotates a claim enqueues it again, and the volume is provisioned then.
        if is_annotated {
            plan = local_path::provision(cluster, claim, class, context)?;
        }
        return Ok(plan);
    }
    if provisioner == SHARED_FS {
        if is_annotated {
            plan = shared_fs::provision(cluster, claim, class, context);
        }
        return Ok(plan);
    }
    plan.push(event(claim, "ExternalProvisioning", format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the system administrator. If volume creation is delayed, please verify that the provisioner is running and correctly registered."
    )));
    Ok(plan)
}
