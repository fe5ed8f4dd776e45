//! Backs up a volume unless it is unchanged, and removes its old backups.

use std::time::Duration;

use caravel_backup::Retention;
use caravel_backup::job::Outcome;

use crate::capture;
use crate::context::Context;
use crate::error::JobError;
use crate::restic::Restic;
use crate::snapshot::{self, Snapshot};

pub(crate) fn run(
    context: &Context<'_>,
    restic: &Restic<'_>,
    retention: Retention,
    max_pause: Duration,
) -> Result<Outcome, JobError> {
    let volume = &context.volume.name;
    let survey = capture::survey(context)?;
    let snapshots = restic.open_or_create()?;
    let mut own = snapshots
        .iter()
        .filter(|snapshot| snapshot.hostname == *volume);
    let parent = own.find(|snapshot| snapshot.backup().is_some());
    let matching = |snapshots: &[Snapshot], fingerprint: &str| {
        snapshots
            .iter()
            .find(|snapshot| snapshot.fingerprint() == Some(fingerprint))?
            .backup()
    };
    if let Some(backup) = matching(&snapshots, survey.fingerprint()) {
        return Ok(Outcome::Unchanged(backup));
    }

    // It removes only stale locks, such as those of a restic that was killed on this node.
    restic.run(&["unlock"])?;
    let saved = capture::save(context, restic, survey, parent, max_pause);

    // Failed attempts leave drafts, so they clean up too.
    let snapshots = restic.snapshots()?;
    let warning = saved.as_ref().ok().and_then(|saved| saved.warning.clone());
    let backup =
        saved.and_then(|saved| matching(&snapshots, &saved.fingerprint).ok_or(JobError::Output));
    let mut expired = snapshot::expired(&snapshots, volume, retention);
    // After a clock was set back, the new backup is not the newest.
    expired.retain(|id| !backup.as_ref().is_ok_and(|backup| backup.id == *id));
    let mut removed = Ok(());
    if !expired.is_empty() {
        context.control.report("removing old backups");
        removed = restic.run(&[&["forget", "--prune"], &expired[..]].concat());
    }
    Ok(Outcome::Saved {
        backup: backup?,
        warning: removed.err().map(|error| error.to_string()).or(warning),
        checked: false,
    })
}
