//! Decides which PersistentVolumeClaims `caravel volume recover` restores, from which backups, with
//! which sizes and on which nodes. Does no I/O.

use crate::commands::volume::claim::node_of;
use anyhow::{Context as _, Result, bail, ensure};
use caravel_api::storage::{Disks, FREE_SPACE, annotation, local_path_parameters, volume_bytes};
use caravel_api::{ObjectMetaExt as _, ObjectName, Quantity, time};
use caravel_backup::job::Backup;
use caravel_backup::mib;
use caravel_backup::operation::{OPERATION, Operation, Request};
use caravel_controllers::storage::indexes::claim_name;
use caravel_controllers::storage::local_path::{allowed, directory, takes_pods};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;
use std::collections::BTreeSet;

/// An annotation on a claim. It is set to [`STARTED`] before the claim has a volume, and to
/// [`FINISHED`] once the volume is restored.
pub(super) const RECOVERY_ANNOTATION: &str = caravel_backup::RECOVERY;
pub(super) const STARTED: &str = "started";
pub(super) const FINISHED: &str = "finished";
/// A backup that is dated further in the future was made by a node with a wrong clock.
const MAX_SKEW_SECONDS: i64 = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The claim has no volume, or has the empty volume that an interrupted recovery created.
    Empty,
    Restoring,
    Restored,
    /// The claim got its volume without a recovery, so it may have data.
    Occupied,
}

/// Each selector is `NAMESPACE` or `NAMESPACE/CLAIM`. Without any, all claims are selected.
pub(super) fn selected(
    mut claims: Vec<ObjectName>,
    selectors: &[String],
) -> Result<Vec<ObjectName>> {
    let selects = |selector: &str, claim: &ObjectName| match selector.split_once('/') {
        Some((namespace, name)) => claim.namespace == namespace && claim.name == name,
        None => claim.namespace == selector,
    };
    for selector in selectors {
        ensure!(
            claims.iter().any(|claim| selects(selector, claim)),
            "the repository has no namespace or NAMESPACE/CLAIM {selector:?}"
        );
    }
    if !selectors.is_empty() {
        claims.retain(|claim| selectors.iter().any(|selector| selects(selector, claim)));
    }
    Ok(claims)
}

/// Returns the newest backup of each volume. A claim that was re-created has had several volumes.
/// `backups` must be sorted newest first.
pub(super) fn newest_of_each_volume(backups: &[Backup]) -> Vec<&Backup> {
    let mut seen = BTreeSet::new();
    let newest = backups
        .iter()
        .filter(|backup| seen.insert(backup.volume.clone()));
    newest.collect()
}

/// Returns the backup with this ID, or else the newest. Without an ID, it fails if the claim was
/// re-created and now has less than half the data of an earlier volume. The newest backup may then
/// be of an empty replacement, so the user must choose. The same holds if only a time after `now`
/// makes a backup the newest.
pub(super) fn backup<'a>(
    backups: &'a [Backup],
    id: Option<&str>,
    now: Timestamp,
) -> Result<&'a Backup> {
    if let Some(id) = id {
        // restic's full ID begins with the short one.
        let found = backups.iter().find(|backup| id.starts_with(&backup.id));
        return found.with_context(|| format!("this claim has no backup {id:?}"));
    }
    let newest = backups
        .first()
        .context("this claim has no complete backup")?;
    if let Some(next) = backups.get(1)
        && newest.sequence.is_none()
        && newest.time > time::after(now, MAX_SKEW_SECONDS)
    {
        bail!(
            "backup {} is dated {}, which is in the future, so it may be older than backup {} of {}. Choose one with --backup ID",
            newest.id,
            time::rfc3339(newest.time),
            next.id,
            time::rfc3339(next.time)
        );
    }
    let mut volumes = newest_of_each_volume(backups).into_iter();
    if let Some(earlier) = volumes.find(|earlier| earlier.bytes > newest.bytes.saturating_mul(2)) {
        bail!(
            "the claim was created again: its newest backup {} has {}, but backup {} of an earlier volume has {}. Choose one with --backup ID",
            newest.id,
            mib(newest.bytes),
            earlier.id,
            mib(earlier.bytes)
        );
    }
    Ok(newest)
}

/// Returns the size to request for the claim: the recorded capacity, or else the data's size plus a
/// tenth. The estimate is low because a claim can be expanded later, but not shrunk.
pub(super) fn size(backup: &Backup) -> String {
    const MIB: u64 = 1 << 20;
    let estimated_mib = backup.bytes.saturating_add(backup.bytes / 10) / MIB + 1;
    let bytes = backup.capacity.unwrap_or(estimated_mib.saturating_mul(MIB));
    let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
    // Use the shorter spelling: `10Gi` for 10 GiB, but `10G` for 10 GB.
    let binary = Quantity::from_bytes(bytes).canonical();
    let decimal = Quantity::from_value(bytes).canonical();
    std::cmp::min_by_key(binary, decimal, String::len)
}

/// Returns the recovery state of a claim whose volume is `volume`. A restore or a move puts the
/// data in a new directory. So if the volume's path differs from the path at provisioning, the
/// volume has been restored, or moved to another node:
///
/// ```text
/// /volumes/pvc-1_shop_data      as provisioned for the claim shop/data
/// /volumes/pvc-1_shop_data_07   replaced by a restore or a move
/// ```
pub(super) fn state(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> State {
    let name = volume.metadata.name();
    let local = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
    let first_directory = format!("/{}", directory(name, claim));
    let has_new_directory = local.is_some_and(|local| !local.path.ends_with(&first_directory));
    let operation = Operation::of(volume, OPERATION);
    let last_operation_is_move = operation
        .as_ref()
        .is_some_and(|operation| operation.request == Request::Move);
    let is_restoring = operation.is_some_and(|operation| {
        operation.is_active() && matches!(operation.request, Request::Restore { .. })
    });
    // The annotation says nothing about a volume that existed before the claim.
    let recovery = annotation(&claim.metadata, RECOVERY_ANNOTATION)
        .filter(|_| is_provisioned_for(claim, name));
    match recovery {
        Some(FINISHED) if has_new_directory => State::Restored,
        Some(STARTED) if is_restoring => State::Restoring,
        // The recovery was interrupted before the restore, or the restore has failed.
        Some(STARTED) if !has_new_directory => State::Empty,
        // The restore has succeeded, but the recovery was interrupted before it wrote `FINISHED`.
        Some(STARTED) if !last_operation_is_move => State::Restored,
        // No recovery is known to have filled this volume. For example, the claim has no
        // annotation, or the path was changed by a move and not by a restore.
        _ => State::Occupied,
    }
}

/// Whether `volume` was provisioned for this claim. Any other volume existed before the claim, and
/// may have data.
pub(super) fn is_provisioned_for(claim: &PersistentVolumeClaim, volume: &str) -> bool {
    volume.strip_prefix("pvc-") == Some(claim.metadata.uid())
}

/// Chooses the node for a restored volume. It prefers, in this order, a node with room for `bytes`,
/// a node with few volumes of the namespace (so that replicas are kept apart), and the node with
/// the smallest total size of volumes.
pub(super) fn node<'a>(
    nodes: &'a [Node],
    volumes: &[PersistentVolume],
    class: &StorageClass,
    namespace: &str,
    bytes: u64,
) -> Option<&'a str> {
    let node_path = local_path_parameters(class).map(|parameters| parameters.node_path);
    let node_path = node_path.unwrap_or_default();
    let rank = |node: &Node| {
        let disks = annotation(&node.metadata, FREE_SPACE)
            .and_then(|text| serde_json::from_str::<Disks>(text).ok());
        let reported = disks.and_then(|disks| disks.get(&node_path).copied());
        let lacks_room = match reported {
            // A node that reports nothing is assumed to have room.
            None => false,
            // The volumes' directory is missing or not writable.
            Some(None) => true,
            Some(Some(disk)) => disk.available < bytes,
        };
        let local = volumes
            .iter()
            .filter(|volume| node_of(volume) == Some(node.metadata.name()));
        let claims = local.clone().filter_map(claim_name);
        let neighbours = claims.filter(|claim| claim.namespace == namespace).count();
        let total_size = local.map(volume_bytes).fold(0, u64::saturating_add);
        (lacks_room, neighbours, total_size)
    };
    let candidates = nodes.iter().filter(|node| {
        takes_pods(node) && allowed(class, &node.metadata.labels.clone().unwrap_or_default())
    });
    Some(candidates.min_by_key(|node| rank(node))?.metadata.name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY};
    use caravel_backup::operation::Phase;
    use caravel_controllers::storage::local_path::ON_NODE;
    use serde_json::json;

    fn stored(id: usize, volume: &str, bytes: u64) -> Backup {
        let backup = json!({"id": id.to_string(), "volume": volume, "time": "2027-01-01T00:00:00Z", "bytes": bytes, "pauseMs": 0});
        serde_json::from_value(backup).unwrap()
    }

    #[test]
    fn a_selector_names_a_namespace_or_a_claim() {
        let claims = [("a", "x"), ("a", "y"), ("b", "x")]
            .map(|(namespace, name)| ObjectName::new(namespace, name));
        for (selectors, expected) in [
            ("", Some("a/x a/y b/x")),
            ("a", Some("a/x a/y")),
            ("b/x a/y b", Some("a/y b/x")),
            ("x", None),
            ("a b/y", None),
        ] {
            let words = Vec::from_iter(selectors.split_whitespace().map(str::to_owned));
            let found = selected(claims.to_vec(), &words).ok();
            let names =
                found.map(|found| Vec::from_iter(found.iter().map(ToString::to_string)).join(" "));
            assert_eq!(names.as_deref(), expected, "{selectors}");
        }
    }

    #[test]
    fn a_much_smaller_replacement_is_restored_only_by_its_id() {
        // `volumes` has the volume and size of each backup, newest first. A backup's ID is its
        // index.
        for (volumes, id, expected) in [
            (vec![], None, None),
            (vec![("new", 0), ("new", 100)], None, Some("0")),
            (
                vec![("new", 50), ("old", 100), ("old", 900)],
                None,
                Some("0"),
            ),
            // The new volume has less than half the data of an earlier one.
            (vec![("new", 49), ("old", 100)], None, None),
            (vec![("new", 0), ("old", 0), ("older", 1)], None, None),
            (vec![("new", 0), ("old", 100)], Some("0"), Some("0")),
            // A full ID selects the backup whose short ID it starts with.
            (vec![("new", 0), ("old", 100)], Some("1abc"), Some("1")),
            (vec![("new", 0)], Some("7"), None),
        ] {
            let numbered = volumes.iter().enumerate();
            let backups =
                Vec::from_iter(numbered.map(|(id, (volume, bytes))| stored(id, volume, *bytes)));
            let now = stored(0, "", 0).time;
            let chosen = backup(&backups, id, now)
                .ok()
                .map(|backup| backup.id.as_str());
            assert_eq!(chosen, expected, "{volumes:?} {id:?}");
        }
    }

    #[test]
    fn a_time_in_the_future_does_not_choose_a_backup() {
        let now = stored(0, "v", 0).time;
        for (seconds_ahead, sequence, id, is_chosen) in [
            (30, None, None, true),
            (86_400, None, None, false),
            (86_400, None, Some("0"), true),
            (86_400, Some(1), None, true),
        ] {
            let first = Backup {
                time: time::after(now, seconds_ahead),
                sequence,
                ..stored(0, "v", 0)
            };
            let backups = [first, stored(1, "v", 0)];
            assert_eq!(backup(&backups, id, now).is_ok(), is_chosen, "{backups:?}");
        }
    }

    #[test]
    fn a_size_is_the_recorded_one_or_just_fits_the_data() {
        for (capacity, bytes, expected) in [
            (Some(10 << 30), 1, "10Gi"),
            (Some(1000 << 20), 1, "1000Mi"),
            (Some(10_000_000_000), 1, "10G"),
            (None, 0, "1Mi"),
            // The estimate is 100 MiB, plus a tenth, plus 1 MiB for rounding up.
            (None, 100 << 20, "111Mi"),
            (None, u64::MAX, "9223372036854775807"),
        ] {
            let backup = Backup {
                capacity,
                ..stored(0, "v", bytes)
            };
            assert_eq!(size(&backup), expected);
        }
    }

    #[test]
    fn only_a_volume_that_a_recovery_created_counts_as_empty() {
        let restore = |phase| {
            Some((
                Request::Restore {
                    backup: "1".to_owned(),
                },
                phase,
            ))
        };
        let moved = Some((Request::Move, Phase::Succeeded));
        // The columns are the claim's recovery annotation, the volume's name, the suffix that a
        // restore or move adds to its path, and its last operation. Only "pvc-1" was provisioned
        // for the claim.
        for (mark, name, suffix, operation, expected) in [
            ("", "pvc-1", "", None, State::Occupied),
            (
                "",
                "pvc-1",
                "_07",
                restore(Phase::Succeeded),
                State::Occupied,
            ),
            (STARTED, "pvc-1", "", None, State::Empty),
            (STARTED, "pvc-2", "", None, State::Occupied),
            (STARTED, "pvc-1", "", restore(Phase::Failed), State::Empty),
            (
                STARTED,
                "pvc-1",
                "",
                restore(Phase::Running),
                State::Restoring,
            ),
            (
                STARTED,
                "pvc-1",
                "_07",
                restore(Phase::Succeeded),
                State::Restored,
            ),
            // A move has changed the path, so no restore is known to have happened.
            (STARTED, "pvc-1", "_07", moved.clone(), State::Occupied),
            (FINISHED, "pvc-1", "_07", moved, State::Restored),
            (FINISHED, "pvc-1", "", None, State::Occupied),
        ] {
            let claim = json!({"metadata": {"namespace": "a", "name": "x", "uid": "1", "annotations": {RECOVERY_ANNOTATION: mark}}});
            let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            let path = format!("/volumes/{name}_a_x{suffix}");
            let volume = json!({"metadata": {"name": name}, "spec": {"local": {"path": path}}});
            let mut volume: PersistentVolume = serde_json::from_value(volume).unwrap();
            if let Some((request, phase)) = operation.clone() {
                let record = Operation {
                    phase,
                    ..Operation::new(7, request, "n")
                };
                record.write_to(&mut volume);
            }
            assert_eq!(
                state(&claim, &volume),
                expected,
                "{mark} {path} {operation:?}"
            );
        }
    }

    #[test]
    fn stored_recovery_annotations_keep_their_meaning() {
        let stored = include_str!("../../../../../../tests/upgrade/volume-backups/recovery.json");
        let pairs: [(PersistentVolumeClaim, PersistentVolume); 2] =
            serde_json::from_str(stored).unwrap();
        let states = pairs.map(|(claim, volume)| state(&claim, &volume));
        assert_eq!(states, [State::Empty, State::Restored]);
    }

    #[test]
    fn volumes_are_spread_over_the_ready_nodes_that_have_room() {
        let nodes: [Node; 3] = [
            ("down", "False", 100),
            ("small", "True", 10),
            ("large", "True", 100),
        ]
        .map(|(name, ready, available)| {
            let disks =
                json!({"": {"device": 1, "capacity": 100, "available": available}}).to_string();
            let node = json!({"metadata": {"name": name, "annotations": {FREE_SPACE: disks}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}});
            serde_json::from_value(node).unwrap()
        });
        let volume = |(node, namespace, size): (&str, &str, &str)| {
            let volume = json!({"metadata": {"annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: node}},
                "spec": {"capacity": {"storage": size}, "claimRef": {"namespace": namespace, "name": "x"}}});
            serde_json::from_value::<PersistentVolume>(volume).unwrap()
        };
        // `volumes` has the node, namespace and size of each existing volume. The new volume is in
        // the namespace "own".
        for (volumes, bytes, expected) in [
            // The ready nodes tie, and the first one wins.
            (vec![], 1, "small"),
            // Only the large node has room for 11 bytes.
            (vec![("large", "own", "1")], 11, "large"),
            // "small" already has a volume of the namespace.
            (
                vec![("small", "own", "1"), ("large", "other", "9")],
                1,
                "large",
            ),
            // "small" has the larger total size of volumes.
            (
                vec![("small", "other", "9"), ("large", "other", "1")],
                1,
                "large",
            ),
        ] {
            let existing = Vec::from_iter(volumes.iter().copied().map(volume));
            let chosen = node(&nodes, &existing, &StorageClass::default(), "own", bytes);
            assert_eq!(chosen, Some(expected), "{volumes:?}");
        }
    }
}
