//! Finds the local volumes whose scheduled backup is due, and the operations that are active.
//!
//! An *operation* is work on one volume: a backup, a restore, a move to another node, or a
//! verification or listing of its backups. An operation is stored as an annotation on the
//! PersistentVolume. The volume's StorageClass sets the backup interval and the restic *repository*
//! that receives the backups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::storage::{annotation, volume_class};
use caravel_api::{ObjectMetaExt as _, ObjectName, time};
use caravel_backup::operation::{LISTING, OPERATION, Operation, Phase, Request};
use caravel_backup::status::Status;
use caravel_backup::{Policy, last_backup};
use caravel_controllers::cluster::{Cluster, decoded};
use caravel_controllers::storage::indexes::claim_name;
use caravel_controllers::storage::local_path::ON_NODE;
use caravel_health::backups::is_ephemeral;
use caravel_store::Index;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;

use super::plan;

/// No backup is started while the volume's node runs this many operations for the same repository.
/// Each repository is counted separately, so that a repository that hangs does not stop the backups
/// to the others.
const MAX_PER_NODE: usize = 2;
/// The most backups that one call of [`due_backups`] starts.
const MAX_PER_ROUND: usize = 32;
/// The wait after a first failed backup. The wait doubles with each failure, up to the backup
/// interval. Retries are rare because each attempt may pause the volume's pods.
const RETRY: Duration = Duration::from_secs(3600);

/// Indexes the volumes that have an active operation, all under the one key `active`.
static ACTIVE: Index<PersistentVolume> = Index::new(|volume| match operations(volume).next() {
    Some(_) => vec!["active".to_owned()],
    None => Vec::new(),
});
static BY_CLASS: Index<PersistentVolume> =
    Index::new(|volume| vec![volume_class(volume).to_owned()]);

/// Returns the volume's active operations. A listing has its own annotation, because it may run at
/// the same time as another operation.
fn operations(volume: &PersistentVolume) -> impl Iterator<Item = Operation> {
    [OPERATION, LISTING]
        .into_iter()
        .filter_map(|key| Operation::of(volume, key))
        .filter(Operation::is_active)
}

/// The active operations, each with its volume's name.
pub(super) fn active(cluster: &Cluster) -> Vec<(String, Operation)> {
    let mut active = Vec::new();
    for volume in decoded::<PersistentVolume, _>(cluster.lookup(&ACTIVE, None, "active")) {
        active.extend(
            operations(&volume).map(|operation| (volume.metadata.name().to_owned(), operation)),
        );
    }
    active
}

pub(super) fn of_class<'a>(
    cluster: &'a Cluster,
    class: &StorageClass,
) -> impl Iterator<Item = Arc<PersistentVolume>> + use<'a> {
    decoded(cluster.lookup(&BY_CLASS, None, class.metadata.name()))
}

/// The operations of one node for one repository.
#[derive(Default)]
struct Load {
    running: usize,
    /// The namespaces that have an operation. No further backup is started for these namespaces.
    namespaces: BTreeSet<String>,
}

/// Returns the volumes whose backups should start now, the most overdue first. Each has a new
/// backup operation in its annotations, and the caller must write it to the API.
///
/// `waiting` names the volumes whose active backups wait for another replica's backup or for a
/// PodDisruptionBudget. These do not count towards [`MAX_PER_NODE`], because a tenant could prolong
/// the wait, and so block the backups of other namespaces.
pub(super) fn due_backups(
    cluster: &Cluster,
    active: &[(String, Operation)],
    waiting: &BTreeSet<String>,
    now: Timestamp,
) -> Vec<PersistentVolume> {
    let (overdue, repositories) = overdue_volumes(cluster, now);
    let mut loads = current_loads(cluster, active, waiting, &repositories);
    let mut started = Vec::new();
    for volume in &overdue {
        let Some(node) = annotation(&volume.metadata, ON_NODE) else {
            continue;
        };
        let Some(bound_claim) = plan::claim_of(cluster, volume) else {
            continue;
        };
        let Some(claim) = cluster.by_uid(bound_claim.metadata.uid()) else {
            continue;
        };
        let repository = repositories.get(volume_class(volume));
        let load = loads.entry((node, repository)).or_default();
        let is_busy =
            load.running >= MAX_PER_NODE || load.namespaces.contains(&claim.meta.namespace);
        // A generic ephemeral volume is backed up only on request.
        if is_ephemeral(&claim.meta) || is_busy || !plan::is_ready(cluster, node) {
            continue;
        }
        load.running += 1;
        load.namespaces.insert(claim.meta.namespace.clone());
        let mut volume = PersistentVolume::clone(volume);
        Operation::new(caravel_host::random::value(), Request::Backup, node).write_to(&mut volume);
        started.push(volume);
        if started.len() == MAX_PER_ROUND {
            break;
        }
    }
    started
}

/// The repository of each StorageClass that has valid backup settings, by the class's name.
type Repositories = BTreeMap<String, String>;

/// Returns the volumes whose backups are due, the most overdue first, and the repositories.
fn overdue_volumes(
    cluster: &Cluster,
    now: Timestamp,
) -> (Vec<Arc<PersistentVolume>>, Repositories) {
    let mut overdue = Vec::new();
    let mut repositories = Repositories::new();
    for class in cluster.list_small_kind::<StorageClass>(None) {
        let (interval, repository) = match Policy::of(&class) {
            Ok(None) => continue,
            Ok(Some(policy)) => (policy.interval, Some(policy.repository)),
            // The class's settings are invalid. Start backups anyway: they fail, and so report the
            // mistake on each claim.
            Err(_) => (RETRY, None),
        };
        for volume in of_class(cluster, &class) {
            if let Some(since) = overdue_since(&volume, interval, repository.as_deref(), now) {
                overdue.push((since, volume));
            }
        }
        if let Some(repository) = repository {
            repositories.insert(class.metadata.name().to_owned(), repository);
        }
    }
    overdue.sort_by_key(|(since, _)| *since);
    let volumes = overdue.into_iter().map(|(_, volume)| volume).collect();
    (volumes, repositories)
}

/// Counts the active operations for each pair of a node's name and a repository.
fn current_loads<'a>(
    cluster: &Cluster,
    active: &'a [(String, Operation)],
    waiting: &BTreeSet<String>,
    repositories: &'a Repositories,
) -> BTreeMap<(&'a str, Option<&'a String>), Load> {
    let mut loads = BTreeMap::<_, Load>::new();
    for (name, operation) in active {
        let volume = cluster.get::<PersistentVolume>(&ObjectName::cluster(name.as_str()));
        let volume = volume.ok().flatten().unwrap_or_default();
        let repository = repositories.get(volume_class(&volume));
        let load = loads
            .entry((operation.node.as_str(), repository))
            .or_default();
        if !waiting.contains(name) {
            load.running += 1;
        }
        if let Some(claim) = claim_name(&volume) {
            load.namespaces.insert(claim.namespace);
        }
    }
    loads
}

/// Returns the time at which the volume's backup became due, or `None` if no backup is due.
///
/// A backup is normally due one `interval` after the last. After a failure, the retry waits as long
/// as the backup is already overdue, but at least [`RETRY`] and at most `interval`:
///
/// ```text
/// last backup at hour 0, interval 24 h    attempts at the hours 24, 25, 26, 28, 32, 40, ...
/// ```
fn overdue_since(
    volume: &PersistentVolume,
    interval: Duration,
    repository: Option<&str>,
    now: Timestamp,
) -> Option<Timestamp> {
    // Returns the end of a wait, if the wait is over. A start that is over an hour in the future
    // comes from a wrong clock, and must not postpone the backup.
    let end_of_wait = |start: Timestamp, wait: Duration| {
        let end = time::after(start, wait.as_secs().cast_signed());
        (end <= now || start > time::after(now, 3600)).then_some(end)
    };
    // Without a backup, the first interval begins when the volume is created.
    let created = volume.metadata.creation_timestamp.as_ref();
    let last = last_backup(volume).or(created.map(|time| time.0))?;
    // An interval of zero turns scheduled backups off.
    if interval.is_zero() {
        return None;
    }
    let status = Status::of(volume);
    let has_repository_changed =
        repository.is_some_and(|repository| status.other_repository(repository).is_some());
    // `is_in_doubt` stays set from a failed backup or verification until a backup succeeds.
    let is_last_damaged = status.damage.is_some() && status.is_in_doubt;
    let due_since = if has_repository_changed || is_last_damaged {
        // The volume has no usable backup, so it does not wait for the interval. It counts as due
        // since its backups began to fail, or else since its last backup.
        status.failure.map_or(last, |failure| failure.since)
    } else {
        end_of_wait(last, interval)?
    };
    // The backup is due, but the volume's latest operation may postpone it.
    let Some(operation) = Operation::of(volume, OPERATION) else {
        return Some(due_since);
    };
    let finished = operation.updated.unwrap_or(last);
    match (operation.phase, operation.request) {
        (Phase::Failed, Request::Backup) => {
            let overdue =
                Duration::try_from(finished.duration_since(due_since)).unwrap_or_default();
            end_of_wait(finished, overdue.max(RETRY).min(interval))
        }
        // Give a waiting CLI command time to read the result before a new backup replaces the
        // operation's annotation.
        (Phase::Succeeded | Phase::Failed, _) => {
            let has_waited = end_of_wait(finished, Duration::from_secs(5)).is_some();
            has_waited.then_some(due_since)
        }
        // The operation is still active.
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY};
    use caravel_controllers::fake::FakeExecutor;
    use caravel_store::Store;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_backup_is_due_an_interval_after_the_last() {
        let hour = |hour: i64| Timestamp::from_second(hour * 3600).unwrap();
        // Columns: the interval, the last backup's time, the latest operation's phase and time, and
        // the time since which a backup is due. The volume is created at hour 0, and now is 100.
        for (interval, last, operation, expected) in [
            (24, None, None, Some(24)),
            (0, None, None, None),
            (24, Some(90), None, None),
            // The last backup is dated by a wrong clock, so the next is due at once.
            (24, Some(9000), None, Some(9024)),
            (24, Some(70), Some((Phase::Succeeded, 71)), Some(94)),
            (24, Some(70), Some((Phase::Running, 95)), None),
            // The backup failed 6 hours overdue, so the retry is at hour 106.
            (24, Some(70), Some((Phase::Failed, 100)), None),
            // A retry waits at least an hour.
            (24, Some(70), Some((Phase::Failed, 94)), Some(95)),
            // The backup failed 4 hours overdue, so the retry is at hour 102.
            (24, Some(70), Some((Phase::Failed, 98)), None),
            // A retry waits at most one interval.
            (24, Some(1), Some((Phase::Failed, 75)), Some(99)),
        ] {
            let mut volume = PersistentVolume::default();
            volume.metadata.creation_timestamp = Some(time::time(hour(0)));
            volume.metadata.annotations = last.map(|last| {
                [(
                    caravel_backup::LAST_BACKUP.to_owned(),
                    hour(last).to_string(),
                )]
                .into()
            });
            if let Some((phase, updated)) = operation {
                Operation {
                    phase,
                    updated: Some(hour(updated)),
                    ..Operation::new(1, Request::Backup, "a")
                }
                .write_to(&mut volume);
            }
            let since = overdue_since(
                &volume,
                Duration::from_secs(interval * 3600),
                None,
                hour(100),
            );
            assert_eq!(since, expected.map(hour), "{last:?} {operation:?}");
        }
    }

    #[test]
    fn a_volume_without_a_usable_backup_is_due_at_once() {
        let time: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();
        // The last backup was stored in the repository `/a`. `expected` says whether a backup is
        // due.
        for (repository, damage, is_in_doubt, expected) in [
            ("/a", None, true, false),
            ("/b", None, false, true),
            ("/a", Some("lost"), true, true),
            // The repository is still damaged after a successful backup, as with a node of release
            // 0.5.0. Another backup would not repair it either, so none is due.
            ("/a", Some("lost"), false, false),
        ] {
            let last = json!({"id": "1", "time": time, "repository": "/a", "passwordDigest": ""});
            let status =
                json!({"last": last, "damage": damage, "isInDoubt": is_in_doubt}).to_string();
            let annotations =
                json!({caravel_backup::LAST_BACKUP: time, caravel_backup::status::STATUS: status});
            let volume =
                serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
            let since = overdue_since(&volume, RETRY, Some(repository), time::after(time, 60));
            assert_eq!(since.is_some(), expected, "{repository} {status}");
        }
    }

    #[tokio::test]
    async fn a_node_has_two_backups_for_each_repository_and_one_for_each_namespace() {
        let mut objects = vec![
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}}),
        ];
        objects.extend(["x", "y"].map(|class| {
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": LOCAL_PATH, "metadata": {"name": class,
                "annotations": {"caravel.io/backup-repository": format!("/{class}"), "caravel.io/backup-secret": "backups"}}})
        }));
        // The three characters of a volume's name are its namespace, its class and its day of
        // creation.
        for name in ["ax1", "ax2", "bx3", "cx4", "ay5"] {
            let claim = json!({"namespace": name[..1], "name": name, "uid": name});
            let created = format!("2027-01-0{}T00:00:00Z", &name[2..]);
            objects.extend([
                json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": claim}),
                json!({"apiVersion": "v1", "kind": "PersistentVolume",
                    "metadata": {"name": name, "creationTimestamp": created, "annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: "n"}},
                    "spec": {"storageClassName": name[1..2], "local": {"path": "/data"}, "claimRef": claim}}),
            ]);
        }
        let store = Store::memory().await.unwrap();
        let executor = FakeExecutor::new(store.clone());
        for object in &objects {
            executor.put(object).await.unwrap();
        }
        let cluster = Cluster::from(store.snapshot());
        let now: Timestamp = "2027-02-01T00:00:00Z".parse().unwrap();
        // Each case names the volumes with an active backup, those among them that are waiting, and
        // the volumes whose backups start.
        for (active, waiting, expected) in [
            // `ax2` waits for `ax1` of the same namespace, and `cx4` would be the third for `x`.
            ("", "", "ax1 bx3 ay5"),
            ("ax2", "", "bx3 ay5"),
            ("ax2 bx3", "", "ay5"),
            // Waiting backups leave room for `cx4`, but still block their own namespaces.
            ("ax2 bx3", "ax2 bx3", "cx4 ay5"),
        ] {
            let names = |names: &'static str| names.split_whitespace().map(str::to_owned);
            let active = Vec::from_iter(
                names(active).map(|name| (name, Operation::new(1, Request::Backup, "n"))),
            );
            let begun = due_backups(&cluster, &active, &names(waiting).collect(), now);
            let begun = Vec::from_iter(begun.iter().map(|volume| volume.metadata.name()));
            assert_eq!(begun.join(" "), expected);
        }
    }
}
