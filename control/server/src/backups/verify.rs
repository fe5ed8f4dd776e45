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
    // List the places for the scratch directory. `/tmp` is often in memory, so it is the last
    // choice.
    let chosen = std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty());
    let usual = ["/var/tmp".into(), file.with_file_name("."), "/tmp".into()];
    let parents = Vec::from_iter(chosen.map(PathBuf::from).into_iter().chain(usual));
    let total = backup.head.objects;
    let verified = run_trial_restore(file, backup, &parents, &mut |objects| {
        progress(objects, total);
        Ok(())
    });
    let proof = match &verified {
        Ok(verified) => verified.unproven.is_none().then_some(Proof::Proven),
        // After a failure, only withdraw an earlier proof. Recording the failure would make the
        // server delete the snapshot, although the fault may be this machine's.
        Err(_) => (Proof::load(file) == Proof::Proven).then_some(Proof::Unchecked),
    };
    if is_scheduled && let Some(proof) = proof {
        // Ignore an error, because this user may not be allowed to write to the snapshot's
        // directory.
        _ = proof.save(file);
    }
    verified
}

/// Runs a trial restore in the first of the directories `parents` that has enough space. If none
/// has enough, `backup` is only read through to check for damage. An error from `progress` stops
/// the trial.
pub(super) fn run_trial_restore(
    file: &Path,
    mut backup: Backup<'_>,
    parents: &[PathBuf],
    progress: &mut dyn FnMut(u64) -> Result<()>,
) -> Result<Verified> {
    let verifying = || format!("verify {}", file.display());
    let head = backup.head.clone();
    let bytes = std::fs::metadata(file).with_context(verifying)?.len();
    let mut obstacles = Vec::new();
    let scratch = parents.iter().find_map(|parent| {
        let scratch = Scratch::new(parent, bytes);
        scratch
            .map_err(|error| obstacles.push(describe(&error)))
            .ok()
    });
    if let Some(scratch) = scratch {
        let (mut space, mut may_continue) = (Ok(()), Ok(()));
        // Skip the same key ranges that a real restore skips.
        let excluded_ranges = datastore::excluded_ranges();
        let result = backup::rehearse(
            scratch.path(),
            &mut backup,
            &excluded_ranges,
            &mut |objects| {
                // Stop before the trial fills the disk.
                space = scratch.ensure_space(0);
                may_continue = progress(objects);
                space.is_ok() && may_continue.is_ok()
            },
        );
        may_continue?;
        let obstacle = match (result, space) {
            (Ok(()), _) => {
                return Ok(Verified {
                    head,
                    unproven: None,
                });
            }
            (_, Err(error)) => error,
            (Err(BackupError::Write(error)), _) if is_full(error.kind()) => {
                anyhow!("write {}: {error}", scratch.path().display())
            }
            (Err(error), _) => return Err(error).with_context(verifying),
        };
        obstacles.push(describe(&obstacle));
    }
    backup.read_to_end().with_context(verifying)?;
    let reason = format!(
        "there is no space for a trial restore: {}",
        obstacles.join("; ")
    );
    Ok(Verified {
        head,
        unproven: Some(reason),
    })
}

fn is_full(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
