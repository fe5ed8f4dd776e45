//! Verifies a volume's backup by restoring it to a scratch directory on the volume's disk. If the
//! volume has not changed since the backup, the restored files are also compared with the volume's
//! files. A backup records a *fingerprint* of the volume, which shows whether the volume has
//! changed since.

use caravel_backup::job::Outcome;

use crate::context::Context;
use crate::copy::ScratchDirectory;
use crate::error::JobError;
use crate::restic::{Cache, Restic};
use crate::restic::{damage, snapshot};
use crate::volume::capture;
use crate::volume::checksum::checksum;

/// Verifies the backup `id`, or the volume's newest backup if `id` is `None`.
pub(crate) fn run(
    context: &Context<'_>,
    restic: &Restic<'_>,
    id: Option<&str>,
) -> Result<Outcome, JobError> {
    let snapshots = restic.open()?;
    let snapshot = match id {
        Some(id) => snapshot::find(&snapshots, id),
        None => snapshot::newest(&snapshots, &context.volume.name),
    };
    let found = snapshot.and_then(|snapshot| Some((snapshot.backup()?, snapshot.fingerprint())));
    let missing = || id.map_or(JobError::NoBackups, |id| JobError::NoBackup(id.to_owned()));
    let (backup, fingerprint) = found.ok_or_else(missing)?;

    // The scratch directory is deleted when this value is dropped.
    let scratch = ScratchDirectory::new(context)?;
    let restored = scratch
        .fill(backup.bytes, |target| {
            // Use an empty cache, as a restore on another node would.
            restic.restore(&backup, target, Cache::Empty)
        })
        .map_err(|error| match &error {
            JobError::Program { output, .. } if damage::shows_damage(output) => {
                JobError::Damaged(format!("backup {} cannot be restored: {error}", backup.id))
            }
            _ => error,
        })?;

    let is_unchanged =
        || capture::survey(context).is_ok_and(|survey| Some(survey.fingerprint()) == fingerprint);
    let mut was_compared = false;
    if is_unchanged() {
        let control = context.control;
        let copy = checksum(&restored, control, "reading the restored files")?;
        // A concurrent write by a pod can make this checksum fail, so the error counts only if the
        // volume is still unchanged afterwards.
        let original = checksum(&context.volume_directory()?, control, "reading the volume");
        was_compared = is_unchanged();
        if was_compared && original? != copy {
            return Err(JobError::Differs(backup.id));
        }
    }
    Ok(Outcome::Verified {
        backup,
        was_compared,
    })
}
