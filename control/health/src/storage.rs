//! Finds claims that are lost, unbound or not expanded, volumes that could not be reclaimed or backed up, and wrong backup settings.

use crate::events;
use crate::object::{Conditions, Labels, Object};
use crate::report::{Finding, Fix, Reference};
use crate::scan::{BRIEF, GRACE, STARTING, Scan};
use caravel_api::Quantity;
use caravel_backup::operation::{OPERATION, Operation, Phase, Request};
use caravel_backup::{Policy, SETTINGS};
use caravel_store::Entry;
use k8s_openapi::api::storage::v1::StorageClass;
use serde::Deserialize;

const BACKUP_PREFIX: &str = "caravel.io/backup-";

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
    requests: Labels,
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
    capacity: Labels,
    conditions: Conditions,
}

pub(crate) fn check(scan: &Scan<'_>) {
    for entry in scan.list("storageclasses.storage.k8s.io") {
        let about = scan.reference(entry);
        let class = scan.decode::<StorageClass>(entry);
        if let Some(finding) = class.and_then(|class| backup_settings(&about, &class)) {
            scan.add(Finding {
                fix: Fix::Edit(about),
                ..finding
            });
        }
    }
    for resource in ["persistentvolumeclaims", "persistentvolumes"] {
        for (entry, object) in scan.objects::<Object<Spec, Status>>(resource) {
            let about = scan.reference(entry);
            let finding = match object.status.phase.as_str() {
                "Lost" => Some(Finding::problem(
                    &about,
                    "Lost",
                    format!("Its volume {} no longer exists.", object.spec.volume_name),
                )),
                "Failed" => Some(Finding::problem(&about, "Failed", object.status.message)),
                "Pending" => unbound(scan, entry, scan.age(object.metadata.changed())),
                "Bound" if resource == "persistentvolumes" => failed_backup(scan, &about, &object),
                "Bound" => unexpanded(scan, entry, &object),
                _ => None,
            };
            if let Some(finding) = finding {
                scan.add(finding);
            }
        }
    }
}

fn backup_settings(about: &Reference, class: &StorageClass) -> Option<Finding> {
    if let Err(error) = Policy::of(class) {
        let cause = format!("All backups fail: {error}.");
        return Some(Finding::problem(about, "InvalidBackupPolicy", cause));
    }
    let mut names = class.metadata.annotations.as_ref()?.keys();
    let unknown =
        names.find(|name| name.starts_with(BACKUP_PREFIX) && !SETTINGS.contains(&name.as_str()))?;
    let known = SETTINGS.join(", ").replace(BACKUP_PREFIX, "");
    let cause = format!("The annotation {unknown} has no effect. The settings are: {known}.");
    Some(Finding::warning(about, "UnknownBackupSetting", cause))
}

fn failed_backup(
    scan: &Scan<'_>,
    about: &Reference,
    volume: &Object<Spec, Status>,
) -> Option<Finding> {
    let record = volume.metadata.annotations.get(OPERATION)?;
    let operation: Operation = serde_json::from_str(record).ok()?;
    if operation.request != Request::Backup || operation.phase != Phase::Failed {
        return None;
    }
    // Once backups are turned off, nothing replaces the record. An invalid policy has its own finding.
    let class = scan.get(
        "storageclasses.storage.k8s.io",
        "",
        &volume.spec.storage_class_name,
    )?;
    let class = scan.decode::<StorageClass>(class)?;
    if !matches!(Policy::of(&class), Ok(Some(_))) {
        return None;
    }
    let ClaimRef { namespace, name } = &volume.spec.claim_ref;
    let why = operation.message;
    let cause = format!("The last backup of claim {namespace}/{name} failed: {why}");
    Some(Finding::problem(about, "BackupFailed", cause))
}

fn unexpanded(scan: &Scan<'_>, entry: &Entry, claim: &Object<Spec, Status>) -> Option<Finding> {
    let Object {
        metadata,
        spec,
        status,
    } = claim;
    let wanted = spec.resources.requests.get("storage")?;
    let actual = status.capacity.get("storage")?;
    // A file system that no pod has mounted grows at its next mount.
    let waits_for_pod = status.conditions.if_true("FileSystemResizePending");
    if Quantity::parse(wanted).ok()?.nanos() <= Quantity::parse(actual).ok()?.nanos()
        || waits_for_pod.is_some()
        || scan.age(metadata.changed()) <= STARTING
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

fn unbound(scan: &Scan<'_>, entry: &Entry, unchanged: i64) -> Option<Finding> {
    // Only its events tell whether a claim waits for a pod, which has its own finding if it cannot be scheduled.
    scan.kind("events")?;
    let about = scan.reference(entry);
    match events::of(scan, entry).first() {
        Some(event) if event.reason.starts_with("WaitFor") => None,
        Some(event) if event.is_warning() || event.reason == "FailedBinding" => {
            (unchanged > BRIEF).then(|| Finding::problem(&about, "Unbound", &event.message))
        }
        event => {
            let cause = event.map_or("No volume is bound to it.", |event| &event.message);
            (unchanged > GRACE).then(|| Finding::warning(&about, "Unbound", cause))
        }
    }
}
