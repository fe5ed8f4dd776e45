//! Tests a snapshot by a *trial restore*: restores it into a scratch directory, and opens the
//! result as a starting server does. A snapshot that passes is *proven*. The outcome is recorded as
//! a [`Proof`], in a file beside the snapshot.

use super::scratch::Scratch;
use super::{Progress, Proof, file_name, open};
use crate::datastore;
use anyhow::{Context as _, Result, anyhow};
use caravel_client::describe;
use caravel_store::backup::{self, Backup, BackupError, BackupHead};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A snapshot in which no damage was found.
#[derive(Debug)]
pub struct Verified {
    pub head: BackupHead,
    /// If the snapshot was only read through, the reason why no trial restore was possible.
    pub unproven: Option<String>,
}

/// Verifies a snapshot for a user, on any machine. For a scheduled snapshot that has not been
/// renamed, the outcome is recorded, because it affects which old snapshots the server keeps.
///
/// # Errors
/// The snapshot is damaged, is encrypted with other keys, or cannot be restored.
pub fn verify(file: &Path, keys: &Path, progress: Progress<'_>) -> Result<Verified> {
    let backup = open(file, keys)?;
    let is_scheduled =
        backup.head.scheduled_by.is_some() && file.ends_with(file_name(&backup.head));
    let parents = scratch_parents(file);
    let total = backup.head.objects;
    let verified = try_file(file, backup, &parents, &mut |objects| {
        progress(objects, total);
        Ok(())
    });
    let proof = match &verified {
        Ok(verified) => verified.unproven.is_none().then_some(Proof::Proven),
        // After a failure, only withdraw an earlier proof. Recording the failure would make the
        // server delete the snapshot, although the fault may be this machine's. A listing finds
        // damage by itself.
        Err(_) => (Proof::load(file) == Proof::Proven).then_some(Proof::Unchecked),
    };
    if is_scheduled && let Some(proof) = proof {
        // Ignore an error, because this user may not be allowed to write to the snapshot's
        // directory.
        _ = proof.save(file);
    }
    verified
}

/// Lists the places for the scratch directory, the preferred one first. `/tmp` is often in memory,
/// so it is the last choice.
fn scratch_parents(file: &Path) -> Vec<PathBuf> {
    let mut parents = Vec::new();
    if let Some(dir) = std::env::var_os("TMPDIR")
        && !dir.is_empty()
    {
        parents.push(PathBuf::from(dir));
    }
    let snapshot_dir = file.with_file_name(".");
    parents.extend([
        PathBuf::from("/var/tmp"),
        snapshot_dir,
        PathBuf::from("/tmp"),
    ]);
    parents
}

/// As [`run_trial_restore`], for the `backup` that is read from `file`.
pub(super) fn try_file(
    file: &Path,
    backup: Backup<'_>,
    parents: &[PathBuf],
    progress: &mut dyn FnMut(u64) -> Result<()>,
) -> Result<Verified> {
    let verifying = || format!("verify {}", file.display());
    let bytes = std::fs::metadata(file).with_context(verifying)?.len();
    run_trial_restore(bytes, backup, parents, progress).with_context(verifying)
}

/// Runs a trial restore in the first of the directories `parents` that has enough space. If none
/// has enough, `backup` is only read through to check for damage. An error from `progress` stops
/// the trial. `bytes` is the size of the snapshot.
///
/// ```text
/// the trial succeeds                   Ok, and `unproven` is None
/// no space, before or during it        Ok, and `unproven` has the reason
/// the snapshot is damaged or unusable  Err
/// ```
pub(super) fn run_trial_restore(
    bytes: u64,
    mut backup: Backup<'_>,
    parents: &[PathBuf],
    progress: &mut dyn FnMut(u64) -> Result<()>,
) -> Result<Verified> {
    let head = backup.head.clone();
    let mut obstacles = Vec::new();
    let scratch = create_scratch(parents, bytes, &mut obstacles);
    if let Some(scratch) = scratch {
        // The callback can only return `false` to stop the restore, so it leaves the reason here.
        let mut space_check = Ok(());
        let mut progress_result = Ok(());
        // Skip the same key ranges that a real restore skips.
        let excluded_ranges = datastore::excluded_ranges();
        let result = backup::rehearse(
            scratch.path(),
            &mut backup,
            &excluded_ranges,
            &mut |objects| {
                // Stop before the trial fills the disk.
                space_check = scratch.ensure_space(0);
                progress_result = progress(objects);
                space_check.is_ok() && progress_result.is_ok()
            },
        );
        progress_result?;
        let obstacle = match (result, space_check) {
            (Ok(()), _) => {
                return Ok(Verified {
                    head,
                    unproven: None,
                });
            }
            // The callback stopped the trial, because the disk is nearly full.
            (_, Err(error)) => error,
            // The disk filled up between two calls of the callback.
            (Err(BackupError::Write(error)), _) if is_full(error.kind()) => {
                anyhow!("write {}: {error}", scratch.path().display())
            }
            // Any other error is a failed trial.
            (Err(error), _) => return Err(error.into()),
        };
        obstacles.push(describe(&obstacle));
    }
    // No trial could finish. Check the part of the file that no trial has read.
    backup.read_to_end()?;
    let reason = format!(
        "there is no space for a trial restore: {}",
        obstacles.join("; ")
    );
    Ok(Verified {
        head,
        unproven: Some(reason),
    })
}

/// Creates a scratch directory in the first of `parents` that allows it. For each one that does
/// not, adds the reason to `obstacles`.
fn create_scratch(parents: &[PathBuf], bytes: u64, obstacles: &mut Vec<String>) -> Option<Scratch> {
    for parent in parents {
        match Scratch::new(parent, bytes) {
            Ok(scratch) => return Some(scratch),
            Err(error) => obstacles.push(describe(&error)),
        }
    }
    None
}

fn is_full(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
