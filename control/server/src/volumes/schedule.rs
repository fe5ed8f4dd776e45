//! Finds the active operations, and the volumes whose backup is due.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::storage::{annotation, volume_class};
use caravel_api::{ObjectMetaExt as _, ObjectName, time};
use caravel_backup::operation::{LISTING, OPERATION, Operation, Phase, Request};
use caravel_backup::{Policy, last_backup};
use caravel_controllers::cluster::{Cluster, decoded};
use caravel_controllers::storage::indexes::claim_name;
use caravel_controllers::storage::local_path::ON_NODE;
use caravel_store::Index;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;

use super::plan;

/// No backup is scheduled on a node that has this many operations, or one of the same namespace.
const MAX_PER_NODE: usize = 2;
const MAX_PER_ROUND: usize = 32;
/// The first wait after a failure. It doubles up to the interval, because each attempt may pause pods.
const RETRY: Duration = Duration::from_secs(3600);

static ACTIVE: Index<PersistentVolume> =
    Index::new(|volume| Vec::from_iter(operations(volume).next().map(|_| "active".to_owned())));
static BY_CLASS: Index<PersistentVolume> =
    Index::new(|volume| vec![volume_class(volume).to_owned()]);

fn operations(volume: &PersistentVolume) -> impl Iterator<Item = Operation> {
    [OPERATION, LISTING]
        .into_iter()
        .filter_map(|key| Operation::of(volume, key))
        .filter(Operation::is_active)
}

/// Each comes with its volume's name.
pub(super) fn active(cluster: &Cluster) -> Vec<(String, Operation)> {
    let mut active = Vec::new();
    for volume in decoded::<PersistentVolume, _>(cluster.lookup(&ACTIVE, None, "active")) {
        active.extend(
            operations(&volume).map(|operation| (volume.metadata.name().to_owned(), operation)),
        );
    }
    active
}

/// The volumes to update, each with a new backup operation. The most overdue come first.
pub(super) fn begin_due(
    cluster: &Cluster,
    active: &[(String, Operation)],
    now: Timestamp,
) -> Vec<PersistentVolume> {
    let mut overdue = Vec::new();
    for class in cluster.small::<StorageClass>(None) {
        let interval = match Policy::of(&class) {
            Ok(None) => continue,
            Ok(Some(policy)) => policy.interval,
            // The attempt fails, and so reports the mistake on each claim.
            Err(_) => RETRY,
        };
        let volumes =
            decoded::<PersistentVolume, _>(cluster.lookup(&BY_CLASS, None, class.metadata.name()));
        overdue.extend(
            volumes.filter_map(|volume| Some((overdue_since(&volume, interval, now)?, volume))),
        );
    }
    overdue.sort_by_key(|(since, _)| *since);
    let mut load = BTreeMap::<&str, Vec<String>>::new();
    for (volume, operation) in active {
        let volume = cluster.get::<PersistentVolume>(&ObjectName::cluster(volume.as_str()));
        let claim = volume.ok().flatten().and_then(|volume| claim_name(&volume));
        load.entry(&operation.node)
            .or_default()
            .push(claim.unwrap_or_default().namespace);
    }
    let begun = overdue.iter().filter_map(|(_, volume)| {
        let node = annotation(&volume.metadata, ON_NODE)?;
        let claim = plan::claim_of(cluster, volume)?;
        let mut owners = claim.metadata.owner_references.iter().flatten();
        let is_ephemeral = owners.any(|owner| {
            owner.kind == "Pod"
                && claim
                    .metadata
                    .name()
                    .starts_with(&format!("{}-", owner.name))
        });
        let load = load.entry(node).or_default();
        let namespace = claim.metadata.namespace().to_owned();
        let is_busy = load.len() >= MAX_PER_NODE || load.contains(&namespace);
        if is_ephemeral || is_busy || !plan::is_ready(cluster, node) {
            return None;
        }
        load.push(namespace);
        let mut volume = PersistentVolume::clone(volume);
        Operation::new(caravel_host::random::value(), Request::Backup, node).record(&mut volume);
        Some(volume)
    });
    begun.take(MAX_PER_ROUND).collect()
}

/// A time far in the future is from a wrong clock, and postpones nothing.
fn overdue_since(
    volume: &PersistentVolume,
    interval: Duration,
    now: Timestamp,
) -> Option<Timestamp> {
    let due = |since: Timestamp, wait: Duration| {
        let due = time::after(since, wait.as_secs().cast_signed());
        (due <= now || since > time::after(now, 3600)).then_some(due)
    };
    let last = last_backup(volume).or(volume
        .metadata
        .creation_timestamp
        .as_ref()
        .map(|time| time.0))?;
    let regular = due(last, interval).filter(|_| !interval.is_zero())?;
    let Some(operation) = Operation::of(volume, OPERATION) else {
        return Some(regular);
    };
    let finished = operation.updated.unwrap_or(last);
    match (operation.phase, operation.request) {
        (Phase::Failed, Request::Backup) => {
            let overdue = Duration::try_from(finished.duration_since(regular)).unwrap_or_default();
            due(finished, overdue.max(RETRY).min(interval))
        }
        // A waiting command gets time to read the result.
        (Phase::Succeeded | Phase::Failed, _) => {
            due(finished, Duration::from_secs(5)).and(Some(regular))
        }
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
        for (interval, last, operation, expected) in [
            (24, None, None, Some(24)),
            (0, None, None, None),
            (24, Some(90), None, None),
            (24, Some(9000), None, Some(9024)),
            (24, Some(70), Some((Phase::Succeeded, 71)), Some(94)),
            (24, Some(70), Some((Phase::Running, 95)), None),
            (24, Some(70), Some((Phase::Failed, 100)), None),
            (24, Some(70), Some((Phase::Failed, 94)), Some(95)),
            (24, Some(70), Some((Phase::Failed, 98)), None),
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
                .record(&mut volume);
            }
            let since = overdue_since(&volume, Duration::from_secs(interval * 3600), hour(100));
            assert_eq!(since, expected.map(hour), "{last:?} {operation:?}");
        }
    }

    #[tokio::test]
    async fn a_namespace_has_one_backup_at_a_time_on_a_node() {
        let mut objects = vec![
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}}),
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": LOCAL_PATH, "metadata": {"name": "local",
                "annotations": {"caravel.io/backup-repository": "/backups", "caravel.io/backup-secret": "backups"}}}),
        ];
        for (namespace, name, day) in [("a", "a1", 1), ("a", "a2", 2), ("b", "b1", 3)] {
            let claim = json!({"namespace": namespace, "name": name, "uid": name});
            let created = format!("2027-01-0{day}T00:00:00Z");
            objects.extend([
                json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": claim}),
                json!({"apiVersion": "v1", "kind": "PersistentVolume",
                    "metadata": {"name": name, "creationTimestamp": created, "annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: "n"}},
                    "spec": {"storageClassName": "local", "local": {"path": "/data"}, "claimRef": claim}}),
            ]);
        }
        let store = Store::memory().await.unwrap();
        let executor = FakeExecutor::new(store.clone());
        for object in &objects {
            executor.put(object).await.unwrap();
        }
        let cluster = Cluster::from(store.snapshot());
        let now: Timestamp = "2027-02-01T00:00:00Z".parse().unwrap();
        let running = ("a2".to_owned(), Operation::new(1, Request::Backup, "n"));
        for (active, expected) in [(None, "a1 b1"), (Some(running), "b1")] {
            let begun = begin_due(&cluster, active.as_slice(), now);
            let names = Vec::from_iter(begun.iter().map(|volume| volume.metadata.name()));
            assert_eq!(names.join(" "), expected);
        }
    }
}
