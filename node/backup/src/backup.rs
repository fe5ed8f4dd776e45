//! Takes a backup of one instant. The first pass runs beside the pods; if they wrote meanwhile, a second runs while they are paused.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use caravel_backup::job::Outcome;
use caravel_backup::{Retention, mib};

use crate::context::Context;
use crate::error::JobError;
use crate::pause::Pause;
use crate::restic::Restic;
use crate::scan::{Scan, mapped, scan, touch};
use crate::snapshot::{self, Snapshot};

/// A write that began this many seconds before a pass is assumed to be complete.
const WRITE_SECONDS: i64 = 10;
/// restic reads every hole, so their sum is limited to the volume's size and this.
const SPARE_HOLES: u64 = 1 << 30;

pub(crate) fn run(
    context: &Context<'_>,
    restic: &Restic<'_>,
    retention: Retention,
    max_pause: Duration,
) -> Result<Outcome, JobError> {
    let source = context.source()?;
    let volume = &context.volume.name;
    let snapshots = restic.open_or_create()?;
    let mut own = snapshots
        .iter()
        .filter(|snapshot| snapshot.hostname == *volume);
    let parent = own.find(|snapshot| snapshot.backup().is_some());

    context.control.report("scanning for changes");
    let now = caravel_host::clock::kernel()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let recent = now.as_secs().cast_signed() - WRITE_SECONDS;
    touch(&source, context.control, &mapped(&context.users()?), None)?;
    let before = scan(&source, context.control)?;
    let matching = |snapshots: &[Snapshot], scan: &Scan| {
        snapshots
            .iter()
            .find(|snapshot| snapshot.fingerprint() == Some(&scan.fingerprint))?
            .backup()
    };
    if let Some(backup) = matching(&snapshots, &before) {
        return Ok(Outcome::Unchanged(backup));
    }
    if before.holes > context.volume.capacity.saturating_add(SPARE_HOLES) {
        return Err(JobError::Sparse(before.holes));
    }

    // It removes only stale locks, such as those of a restic that was killed on this node.
    restic.run(&["unlock"])?;
    let draft = restic.backup(
        &source,
        parent.map(|parent| parent.short_id.as_str()),
        |done| {
            context.control.report(format!(
                "saving: {} of {}",
                mib(done.min(before.bytes)),
                mib(before.bytes)
            ));
            Ok(())
        },
    )?;
    let was_idle = before.changed < recent
        && scan(&source, context.control)?.fingerprint == before.fingerprint;
    let consistent = if was_idle {
        draft
            .completeness
            .map(|()| (draft.id, before, Duration::ZERO))
    } else {
        paused_pass(context, restic, &source, &draft.id, recent, max_pause)
    };
    let saved = consistent.and_then(|(id, scan, pause)| {
        context.control.report("recording the backup");
        let tags = snapshot::tags(pause.as_millis(), scan.bytes, &scan.fingerprint);
        restic
            .run(&["tag", "--no-lock", "--set", &tags, &id])
            .map(|()| scan)
    });

    // Failed attempts leave drafts, so they clean up too.
    let snapshots = restic.snapshots()?;
    let backup = saved.and_then(|scan| matching(&snapshots, &scan).ok_or(JobError::Output));
    let mut expired = snapshot::expired(&snapshots, volume, retention);
    // After a clock was set back, the new backup is not the newest.
    expired.retain(|id| !backup.as_ref().is_ok_and(|backup| backup.id == *id));
    let mut removed = Ok(());
    if !expired.is_empty() {
        context.control.report("removing old backups");
        if backup.is_err() {
            removed = restic.run(&["unlock"]);
        }
        removed =
            removed.and_then(|()| restic.run(&[&["forget", "--prune"], &expired[..]].concat()));
    }
    Ok(Outcome::Saved {
        backup: backup?,
        warning: removed.err().map(|error| error.to_string()),
    })
}

/// Returns the snapshot's ID, the state that it holds, and the length of the pause.
fn paused_pass(
    context: &Context<'_>,
    restic: &Restic<'_>,
    source: &Path,
    parent: &str,
    recent: i64,
    max_pause: Duration,
) -> Result<(String, Scan, Duration), JobError> {
    let control = context.control;
    let pause = Pause::begin(context, max_pause)?;
    control.report("saving the last changes while the pods are paused");
    let mapped = mapped(&context.users()?);
    touch(source, control, &mapped, Some(recent))?;
    let before = scan(source, control)?;
    let draft = restic.backup(source, Some(parent), |_| pause.elapsed().map(drop))?;
    let after = scan(source, control)?;
    let paused = pause.elapsed()?;
    drop(pause);
    if after.fingerprint != before.fingerprint {
        return Err(JobError::Changed);
    }
    draft.completeness?;
    // These files may be written and unmapped before the next backup, without a trace.
    touch(source, control, &mapped, None)?;
    Ok((draft.id, before, paused))
}
