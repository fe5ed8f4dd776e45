//! Finds PersistentVolumeClaims that are lost, unbound or not expanded, volumes that could not be
//! reclaimed or backed up, and misconfigured StorageClasses.
//!
//! A [`Scan`] gives access to the cluster's objects, and collects the findings. A state is reported
//! only after it has lasted for a grace period.

use crate::checks::backups::{Destination, Fault, Reason, fault_of_class};
use crate::events;
use crate::object::{Conditions, Object, StringMap};
use crate::report::{Finding, Fix, Reference};
use crate::scan::{CONTROLLER_GRACE_SECONDS, RACE_GRACE_SECONDS, STARTUP_GRACE_SECONDS, Scan};
use caravel_api::Quantity;
use caravel_api::storage::{LOCAL_PATH, default_class, is_default, local_path_parameters};
use caravel_backup::Policy;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::StorageClass;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The Event reasons which mean that a claim will be bound only once its pod is scheduled.
const WAITS_FOR_POD: [&str; 2] = ["WaitForFirstConsumer", "WaitForPodScheduled"];

/// The fields that are needed from the spec of either a claim or a volume.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    volume_name: String,
    storage_class_name: String,
    claim_ref: ClaimRef,
    resources: Resources,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Resources {
    requests: StringMap,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClaimRef {
    namespace: String,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    phase: String,
    message: String,
    capacity: StringMap,
    conditions: Conditions,
}

pub(crate) fn check(scan: &Scan<'_>) {
    let destinations = check_classes(scan);
    for resource in ["persistentvolumeclaims", "persistentvolumes"] {
        let is_volume = resource == "persistentvolumes";
        for (entry, object) in scan.objects::<Object<Spec, Status>>(resource) {
            let about = scan.reference(entry);
            let finding = match object.status.phase.as_str() {
                // Only a claim can be Lost, and only a volume can be Failed.
                "Lost" => Some(Finding::problem(
                    &about,
                    "Lost",
                    format!("Its volume {} no longer exists.", object.spec.volume_name),
                )),
                "Failed" => Some(Finding::problem(&about, "Failed", object.status.message)),
                "Pending" => unbound(scan, entry, scan.age(object.metadata.changed())),
                "Bound" if is_volume => destinations
                    .get(object.spec.storage_class_name.as_str())
                    .and_then(|destination| {
                        faulty_backup(scan, entry, &object.spec.claim_ref, destination)
                    }),
                "Bound" => unexpanded(scan, entry, &object),
                _ => None,
            };
            if let Some(finding) = finding {
                scan.add(finding);
            }
        }
    }
}

/// Reports misconfigured StorageClasses, and returns the backup repository and password of each
/// class with valid backup settings. The volumes of other classes are not checked for backups,
/// because nothing updates their backup records once backups are turned off.
fn check_classes<'a>(scan: &Scan<'a>) -> BTreeMap<&'a str, Destination> {
    let mut destinations = BTreeMap::new();
    let entries = scan.list("storageclasses.storage.k8s.io");
    let classes = Vec::from_iter(
        entries.filter_map(|entry| Some((entry, scan.decode::<StorageClass>(entry)?))),
    );
    let default = default_class(classes.iter().map(|(_, class)| &**class));
    for &(entry, ref class) in &classes {
        let about = scan.reference(entry);
        let found = fault_of_class(class)
            .map(|fault| backup_finding(&about, fault.reason, fault.cause))
            .or_else(|| ineffective_class(scan, &about, class, default));
        if let Some(found) = found {
            scan.add(Finding {
                fix: Fix::Edit(about),
                ..found
            });
        }
        // A `Policy` holds the class's backup settings.
        if let Ok(Some(policy)) = Policy::of(class) {
            destinations.insert(entry.meta.name.as_str(), Destination::read(scan, policy));
        }
    }
    destinations
}

/// Reports a class whose invalid parameters prevent provisioning, or that is marked as the default
/// although another default class takes precedence.
fn ineffective_class(
    scan: &Scan<'_>,
    about: &Reference,
    class: &StorageClass,
    default: Option<&StorageClass>,
) -> Option<Finding> {
    if scan.request.built_ins.local_storage
        && class.provisioner == LOCAL_PATH
        && let Err(why) = local_path_parameters(class)
    {
        let cause = format!("It gets no volumes: the {why}.");
        return Some(Finding::warning(about, "InvalidParameters", cause));
    }
    let winner = default?.metadata.name.as_deref()?;
    (is_default(&class.metadata) && winner != about.name).then(|| {
        let cause = format!("It is marked as the default, but claims without a class get {winner}, which is marked too.");
        Finding::warning(about, "SeveralDefaults", cause)
    })
}

fn faulty_backup<'a>(
    scan: &Scan<'a>,
    entry: &'a Arc<Entry>,
    claim_ref: &ClaimRef,
    destination: &Destination,
) -> Option<Finding> {
    let ClaimRef { namespace, name } = claim_ref;
    let volume = scan.decode::<PersistentVolume>(entry)?;
    let claim = scan.get("persistentvolumeclaims", namespace, name);
    let faults = destination.faults(&volume, claim.map(|claim| &*claim.meta), scan.request.now);
    let Fault { reason, cause } = faults.into_iter().next()?;
    let remedy = match reason {
        Reason::BackupUnverified => format!(" Run `caravel volume verify {name} -n {namespace}`."),
        Reason::BackupRepositoryChanged => {
            format!(" Run `caravel volume backup {name} -n {namespace}`.")
        }
        _ => String::new(),
    };
    let cause = format!("The last backup of claim {namespace}/{name} {cause}{remedy}");
    Some(backup_finding(&scan.reference(entry), reason, cause))
}

fn backup_finding(about: &Reference, reason: Reason, cause: String) -> Finding {
    Finding {
        severity: reason.severity(),
        ..Finding::problem(about, &format!("{reason:?}"), cause)
    }
}

fn unexpanded(scan: &Scan<'_>, entry: &Entry, claim: &Object<Spec, Status>) -> Option<Finding> {
    let Object {
        metadata,
        spec,
        status,
    } = claim;
    let wanted = spec.resources.requests.get("storage")?;
    let actual = status.capacity.get("storage")?;
    // A claim is not reported while it waits for a pod, because an unmounted file system is
    // expanded only at its next mount.
    let waits_for_pod = status.conditions.if_true("FileSystemResizePending");
    if Quantity::parse(wanted).ok()?.nanos() <= Quantity::parse(actual).ok()?.nanos()
        || waits_for_pod.is_some()
        || scan.age(metadata.changed()) <= STARTUP_GRACE_SECONDS
    {
        return None;
    }
    let events = events::of(scan, entry);
    let warning = events.iter().find(|event| event.is_warning());
    let cause = warning.map_or("Its volume has not been expanded.", |event| &event.message);
    Some(Finding {
        extent: format!("{actual} of {wanted}"),
        ..Finding::warning(&scan.reference(entry), "ResizePending", cause)
    })
}

fn unbound(scan: &Scan<'_>, entry: &Entry, unchanged_seconds: i64) -> Option<Finding> {
    // A claim that waits for its first consumer is not reported, because the consuming pod is
    // reported if it cannot be scheduled. Only Events show that a claim is waiting, so nothing is
    // reported without the permission to list Events.
    let may_list_events = scan.listable_kind("events").is_some();
    if !may_list_events {
        return None;
    }
    let about = scan.reference(entry);
    // The first Event is the newest.
    match events::of(scan, entry).first() {
        Some(event) if WAITS_FOR_POD.contains(&event.reason.as_str()) => None,
        Some(event) if event.is_warning() || event.reason == "FailedBinding" => {
            let has_lasted = unchanged_seconds > RACE_GRACE_SECONDS;
            has_lasted.then(|| Finding::problem(&about, "Unbound", &event.message))
        }
        event => {
            let cause = event.map_or("No volume is bound to it.", |event| &event.message);
            (unchanged_seconds > CONTROLLER_GRACE_SECONDS)
                .then(|| Finding::warning(&about, "Unbound", cause))
        }
    }
}
