//! Saves a snapshot of one instant. The first pass runs beside the pods; if they wrote meanwhile, a second runs while they are paused.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use caravel_backup::mib;

use crate::context::Context;
use crate::error::JobError;
use crate::pause::Pause;
use crate::program::Mount;
use crate::restic::Restic;
use crate::scan::{Scan, mapped, scan, touch};
use crate::snapshot::{self, DRAFT, Snapshot};

/// A write that began this many seconds before a pass is assumed to be complete.
const WRITE_SECONDS: i64 = 10;
/// restic reads every hole, so their sum is limited to the volume's size and this.
const SPARE_HOLES: u64 = 1 << 30;

/// The state of a volume while its pods run.
pub(crate) struct Survey {
    source: PathBuf,
    /// A file that was changed since this time, in Unix seconds, may still be receiving that write.
    recent: i64,
    before: Scan,
}

impl Survey {
    pub fn fingerprint(&self) -> &str {
        &self.before.fingerprint
    }
}

pub(crate) struct Captured {
    pub fingerprint: String,
    pub warning: Option<String>,
}

pub(crate) fn survey(context: &Context<'_>) -> Result<Survey, JobError> {
    let source = context.source()?;
    context.control.report("scanning for changes");
    let now = caravel_host::clock::kernel()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let recent = now.as_secs().cast_signed() - WRITE_SECONDS;
    touch(&source, context.control, &mapped(&context.users()?), None)?;
    let before = scan(&source, context.control)?;
    Ok(Survey {
        source,
        recent,
        before,
    })
}

/// Leaves one snapshot that is tagged `consistent`, and may leave drafts. Without a parent, it reads every file.
pub(crate) fn save(
    context: &Context<'_>,
    restic: &Restic<'_>,
    survey: Survey,
    parent: Option<&Snapshot>,
    max_pause: Duration,
) -> Result<Captured, JobError> {
    let Survey {
        source,
        recent,
        before,
    } = survey;
    if before.holes > context.volume.capacity.saturating_add(SPARE_HOLES) {
        return Err(JobError::Sparse(before.holes));
    }
    let draft = restic.backup(
        Mount::ReadOnly(&source),
        parent.map(|parent| parent.short_id.as_str()),
        DRAFT,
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
    let (id, scan, pause) = if was_idle {
        draft.completeness?;
        (draft.id, before, Duration::ZERO)
    } else {
        paused_pass(context, restic, &source, &draft.id, recent, max_pause)?
    };
    context.control.report("recording the backup");
    let tags = snapshot::tags(
        context.volume,
        pause.as_millis(),
        scan.bytes,
        &scan.fingerprint,
    );
    restic.run(&["tag", "--no-lock", "--set", &tags, &id])?;
    Ok(Captured {
        fingerprint: scan.fingerprint,
        warning: None,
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
    let draft = restic.backup(Mount::ReadOnly(source), Some(parent), DRAFT, |_| {
        pause.elapsed().map(drop)
    })?;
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
