//! Decides which of a server's local snapshots are deleted, and deletes them.
//!
//! A snapshot is *proven* if a trial restore of it into a scratch directory succeeded. Older
//! snapshots beyond the retention count are deleted only when a new snapshot is proven, so the
//! newest proven one always stays. Earlier snapshots whose trial failed are always deleted.

use super::{BackupFile, Proof, file_name, list, list_checked, proof};
use anyhow::{Context as _, Result};
use caravel_exporter::warnings::Warning;
use caravel_store::backup::BackupHead;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Deletes the snapshots in `dir` that are no longer needed now that `newest` has been saved.
pub(super) fn apply(dir: &Path, newest: &BackupHead, is_proven: bool, keep: usize) -> Result<()> {
    // Once a new snapshot is proven, a damaged one must not take the place of an older, good one.
    let found = if is_proven {
        list_checked(dir)?
    } else {
        list(dir)?
    };
    for old in surplus(&found, newest, is_proven, keep) {
        tracing::info!(path = %old.display(), "deleting a snapshot beyond snapshot-retention");
        fs::remove_file(old).with_context(|| format!("remove {}", old.display()))?;
    }
    // Also delete the trial results of snapshots that no longer exist.
    proof::remove_orphans(dir);
    Ok(())
}

/// Returns the files to delete so that `keep` snapshots remain, always including `newest`. Only
/// snapshots from the schedule of the same server and cluster are considered. A renamed file is
/// never deleted.
///
/// A snapshot's age is judged by its revision, since the clock may have been wrong. In these
/// examples, `keep` is 2, and the last snapshot is `newest`:
///
/// ```text
/// snapshots, oldest first                   deleted
/// 1 proven, 2 proven, 3 failed, 4 failed    3
/// 1 proven, 2 proven, 3 failed, 4 proven    3 and 1
/// ```
fn surplus<'a>(
    found: &'a [BackupFile],
    newest: &BackupHead,
    is_proven: bool,
    keep: usize,
) -> Vec<&'a Path> {
    let is_candidate = |file: &&BackupFile| {
        file.head.as_ref().is_some_and(|head| {
            head != newest
                && head.cluster == newest.cluster
                && head.scheduled_by == newest.scheduled_by
                && file.path.ends_with(file_name(head))
        })
    };
    // Earlier snapshots whose trial failed are always surplus.
    let (mut surplus, mut possibly_good): (Vec<_>, Vec<_>) = found
        .iter()
        .filter(is_candidate)
        .partition(|file| matches!(file.proof, Proof::Failed(_)));
    if is_proven {
        possibly_good.sort_by_key(|file| file.head.as_ref().map(|head| head.revision));
        // The 1 counts `newest`.
        let excess = (possibly_good.len() + 1).saturating_sub(keep);
        surplus.extend(possibly_good.into_iter().take(excess));
    }
    surplus
        .into_iter()
        .map(|file| file.path.as_path())
        .collect()
}

/// Returns the sizes of the files that have a standard snapshot name but that retention never
/// deletes, because they are manual or belong to another cluster.
fn unmanaged(found: &[BackupFile], cluster: &str) -> Vec<u64> {
    let is_unmanaged = |file: &&BackupFile| {
        file.head.as_ref().is_some_and(|head| {
            (head.cluster != cluster || head.scheduled_by.is_none())
                && file.path.ends_with(file_name(head))
        })
    };
    found
        .iter()
        .filter(is_unmanaged)
        .map(|file| file.bytes)
        .collect()
}

pub(super) async fn unmanaged_notice(dir: PathBuf, cluster: &str) -> Option<Warning> {
    let shown = dir.display().to_string();
    let found = caravel_host::try_spawn_blocking(move || list(&dir)).await;
    let Ok(Ok(files)) = found else {
        return None;
    };
    let sizes = unmanaged(&files, cluster);
    let (count, mib) = (sizes.len(), sizes.iter().sum::<u64>().div_ceil(1 << 20));
    let message =
        format!("snapshot-retention does not apply to {count} snapshots ({mib} MiB) in {shown}");
    let remedy = "they are manual, or from before an upgrade or a restore: delete or rename them. This is checked at each scheduled snapshot";
    (count > 0).then(|| Warning::notice(message, remedy))
}

/// Deletes the files of saves that a crash interrupted. Recent files are kept, because another
/// process may still be writing them in a shared directory.
pub(super) fn remove_partial(dir: &Path) {
    caravel_host::files::remove_abandoned(dir);
    // Earlier releases named their partial files `caravel-*.snapshot.part`.
    for file in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let modified = file.metadata().and_then(|metadata| metadata.modified());
        let age = modified
            .ok()
            .and_then(|at| caravel_host::clock::kernel().duration_since(at).ok());
        if name.starts_with("caravel-")
            && name.ends_with(".snapshot.part")
            && age.is_some_and(|age| age > Duration::from_secs(3600))
        {
            drop(fs::remove_file(file.path()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_partial_snapshots_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        for (name, hours, stays) in [
            ("caravel-1-2.snapshot.part", 2, false),
            ("caravel-3-4.snapshot.part", 0, true),
            ("caravel-1-2.snapshot", 2, true),
            ("other.snapshot.part", 2, true),
        ] {
            let path = dir.path().join(name);
            let modified = caravel_host::clock::machine() - Duration::from_secs(hours * 3600);
            let file = fs::File::create(&path).unwrap();
            file.set_modified(modified).unwrap();
            remove_partial(dir.path());
            assert_eq!(path.exists(), stays, "{name}");
        }
    }

    #[test]
    fn retention_deletes_only_this_servers_scheduled_snapshots_in_revision_order() {
        // The columns are the cluster, the scheduling server, the creation time and the revision.
        // Retention applies only to the first three. The third has the lowest revision of these.
        let heads = [
            ("c", Some(1), 1, 30),
            ("c", Some(1), 2, 40),
            ("c", Some(1), 900, 20),
            ("c", None, 1, 1),
            ("c", Some(2), 1, 2),
            ("other", Some(1), 1, 3),
        ];
        let heads = heads.map(|(cluster, scheduled_by, created, revision)| BackupHead {
            cluster: cluster.into(),
            revision,
            objects: 1,
            created,
            scheduled_by,
        });
        let file = |name: String, head| BackupFile {
            path: name.into(),
            bytes: 1,
            head,
            proof: Proof::Unchecked,
        };
        let mut all = Vec::from(heads.clone().map(|head| file(file_name(&head), Some(head))));
        all.push(file("caravel-0-0.snapshot".into(), None));
        assert_eq!(unmanaged(&all, "c").len(), 2);
        // `newest` and `deleted` are indexes into `heads`.
        for (newest, keep, deleted) in [
            (1, 3, &[][..]),
            (1, 2, &[2]),
            (1, 1, &[2, 0]),
            (2, 1, &[0, 1]),
        ] {
            let expected = Vec::from_iter(
                deleted
                    .iter()
                    .map(|index: &usize| all[*index].path.as_path()),
            );
            assert_eq!(surplus(&all, &heads[newest], true, keep), expected);
        }
    }

    #[test]
    fn a_possibly_good_snapshot_is_deleted_only_for_a_proven_one() {
        // `files` has one letter for each snapshot, oldest first: Proven, Failed or Unchecked.
        // `deleted` has indexes into `files`.
        for (files, keep, deleted) in [
            ("PF", 1, &[][..]),
            ("UUUF", 1, &[]),
            ("PPFFF", 1, &[2, 3]),
            ("PPFP", 3, &[2]),
            ("UPFP", 2, &[2, 0]),
            ("UUP", 1, &[0, 1]),
        ] {
            let file = |(revision, proof)| {
                let head = BackupHead {
                    cluster: "c".into(),
                    revision,
                    objects: 1,
                    created: 1,
                    scheduled_by: Some(1),
                };
                BackupFile {
                    path: file_name(&head).into(),
                    bytes: 1,
                    head: Some(head),
                    proof: match proof {
                        'P' => Proof::Proven,
                        'F' => Proof::Failed(String::new()),
                        _ => Proof::Unchecked,
                    },
                }
            };
            let all = Vec::from_iter((0..).zip(files.chars()).map(file));
            let newest = all.last().unwrap().head.as_ref().unwrap();
            let expected = Vec::from_iter(deleted.iter().map(|at: &usize| all[*at].path.as_path()));
            assert_eq!(
                surplus(&all, newest, files.ends_with('P'), keep),
                expected,
                "{files}"
            );
        }
    }
}
