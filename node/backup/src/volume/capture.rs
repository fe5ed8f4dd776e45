//! Saves a point-in-time snapshot of a volume, while pausing its pods as briefly as possible.
//!
//! [`survey`] first scans the volume while its pods run. [`save`] then runs `restic backup` up to
//! three times, until the snapshot is consistent. Each run, or *pass*, uploads only the changes:
//!
//! 1. The live pass saves the volume while the pods run. It is consistent if they wrote nothing.
//! 2. The staged pass pauses the pods only to copy the changed files into a [`View`], a frozen
//!    image of the volume. restic reads the view through FUSE after the pods have resumed.
//! 3. If a view is impossible, the paused pass uploads the changes while the pods are paused.
//!
//! If the pods are writing but have changed little, the live pass is skipped.
//!
//! The volumes of one pod must be captured in the same pause (see [`crate::group`]). They all take
//! a live and a staged pass, and all take a paused pass if one of them needs it.
//!
//! A view is impossible if the node lacks FUSE, if the volume has a subvolume or too many files to
//! index, or if copying the changes fails or takes too much time or space (see [`ViewError`]).
//!
//! A file's ctime is set when a write begins, so each point in time gets a margin of 10 s:
//!
//! ```text
//!  90   changed_since   a staged pass that builds on the last backup copies the changes from here
//! 100   captured_at     the last backup captured the volume
//! 490   recent_since    the volume is *idle* if no file has changed from here on
//! 500                   the survey begins
//! ```

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use caravel_backup::mib;
use rustix::fd::AsFd as _;

use crate::context::Context;
use crate::error::JobError;
use crate::group::Step;
use crate::program::Mount;
use crate::restic::snapshot::{self, DRAFT, Snapshot};
use crate::restic::{Draft, Restic};
use crate::volume::losses::Losses;
use crate::volume::pause::Pause;
use crate::volume::scan::{Scan, mapped_inodes, scan as scan_volume, touch};
use crate::volume::view::{
    self, Connection, Index, IndexedScan, Selection, Spool, View, ViewError,
};

/// A write that began this many seconds before a pass is assumed to be complete.
const MAX_WRITE_SECONDS: i64 = 10;
/// The number of bytes by which the holes of sparse files may exceed the volume's capacity. Holes
/// are limited because restic reads every hole.
const EXTRA_HOLE_BYTES: u64 = 1 << 30;
/// If no more than this many files and bytes have changed, the live pass is skipped, because
/// copying them pauses the pods for only a fraction of a second.
const FEW_FILES: usize = 2000;
const FEW_BYTES: u64 = 128 << 20;

/// The state of a volume while its pods run.
pub(crate) struct Survey {
    source: PathBuf,
    /// The start of the survey minus [`MAX_WRITE_SECONDS`], in Unix seconds. A write to a file that
    /// has changed since this time may still be in progress.
    recent_since: i64,
    /// The volume's size and fingerprint (`scan`), and each file's metadata (`index`). The index is
    /// an error if it could not be built.
    state: IndexedScan,
    /// The metadata that restic cannot preserve.
    losses: Losses,
}

impl Survey {
    /// A hash of the volume's metadata.
    pub fn fingerprint(&self) -> &str {
        &self.state.scan.fingerprint
    }
}

pub(crate) struct Captured {
    pub fingerprint: String,
    pub warning: Option<String>,
}

/// Scans the volume's metadata, without pausing its pods.
pub(crate) fn survey(context: &Context<'_>) -> Result<Survey, JobError> {
    let source = context.volume_directory()?;
    context.control.set_progress("scanning for changes");
    let now = caravel_host::clock::kernel()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let recent_since = now.as_secs().cast_signed() - MAX_WRITE_SECONDS;
    // Update the ctime of the files that the pods have memory-mapped, so that restic reads them
    // again. A write through a mapping may change no timestamp.
    let mapped = mapped_inodes(&context.users()?);
    touch(&source, context.control, &mapped, None)?;
    let mut losses = Losses::default();
    let state = view::scan_and_index(&source, context.control, None, |entry| {
        losses.add(entry);
        Ok(None)
    })?;
    Ok(Survey {
        source,
        recent_since,
        state,
        losses,
    })
}

/// Saves one snapshot, and tags it as a backup. Until then a snapshot is a *draft*, and the drafts
/// of earlier passes may be left behind. restic skips the files that are unchanged since the
/// snapshot `parent`. Without a parent, it reads every file. The backup gets the number `sequence`.
pub(crate) fn save(
    context: &Context<'_>,
    restic: &Restic<'_>,
    survey: Survey,
    parent: Option<&Snapshot>,
    sequence: i64,
    max_pause: Duration,
) -> Result<Captured, JobError> {
    check_holes(context, &survey.state.scan)?;
    let passes = Passes {
        context,
        restic,
        source: survey.source,
        recent_since: survey.recent_since,
        max_pause,
        total_pause: Cell::default(),
    };
    let mut warnings = survey.losses.warnings(|| restic.version())?;
    let draft = match passes.try_staged_pass_alone(&survey.state, parent)? {
        Some(draft) => draft,
        None => passes.start_with_live_pass(survey.state, parent, &mut warnings)?,
    };
    context.meet(Step::Saved, false)?;
    let unsaved = context.member.unsaved();
    if !unsaved.is_empty() {
        warnings.push(format!(
            "the pod's other volumes were not all saved at the same instant: {}",
            unsaved.join(", ")
        ));
    }
    passes.tag_as_backup(&draft, sequence)?;
    let warning = warnings.join("; ");
    Ok(Captured {
        fingerprint: draft.scan.fingerprint,
        warning: (!warning.is_empty()).then_some(warning),
    })
}

/// Fails if the volume's sparse files have more holes than [`EXTRA_HOLE_BYTES`] allows.
fn check_holes(context: &Context<'_>, scan: &Scan) -> Result<(), JobError> {
    if scan.holes > context.volume.capacity.saturating_add(EXTRA_HOLE_BYTES) {
        return Err(JobError::Sparse(scan.holes));
    }
    Ok(())
}

/// The result of a successful pass.
struct ConsistentDraft {
    id: String,
    /// The size and the fingerprint of the volume as the draft contains it.
    scan: Scan,
    /// The view from which `tag_as_backup` can save the draft again, if it cannot tag it. After a
    /// live or a paused pass, the view has no copied files, because only its metadata is read.
    view: Option<Arc<View>>,
}

/// The restic snapshot that a staged pass builds on: the last backup, or the live pass's draft.
struct ParentSnapshot<'a> {
    id: &'a str,
    /// The files that have changed at or after this time, in Unix seconds, must be copied.
    changed_since: i64,
    /// Whether the snapshot may have read those files in the middle of a write. If so, the staged
    /// pass updates their ctimes, so that restic reads them again.
    may_be_torn: bool,
}

struct Passes<'a> {
    context: &'a Context<'a>,
    restic: &'a Restic<'a>,
    source: PathBuf,
    /// See [`Survey::recent_since`].
    recent_since: i64,
    max_pause: Duration,
    /// The total duration of the pauses so far, including those of failed passes.
    total_pause: Cell<Duration>,
}

impl Passes<'_> {
    /// Runs a staged pass without a live pass before it. Returns `None` if a live pass must come
    /// first.
    fn try_staged_pass_alone(
        &self,
        state: &IndexedScan,
        parent: Option<&Snapshot>,
    ) -> Result<Option<ConsistentDraft>, JobError> {
        if !self.context.member.is_alone() {
            return Ok(None);
        }
        // The unchanged files must be in an earlier backup.
        let Some(backup) = parent.and_then(Snapshot::backup) else {
            return Ok(None);
        };
        let Ok(index) = &state.index else {
            return Ok(None);
        };
        // A backup captures the volume at the start of its pause, but gets its timestamp
        // afterwards. Subtract the pause, so that no change since that backup is missed.
        let captured_at = backup.time.as_second() - (backup.pause_ms / 1000).cast_signed();
        // Also include the files whose write may have been in progress then, or at the survey.
        let changed_since = (captured_at - MAX_WRITE_SECONDS).min(self.recent_since);
        let (files, bytes) = index.changes_since(changed_since);
        let is_idle = state.scan.latest_ctime < self.recent_since;
        let has_changed_much = files > FEW_FILES || bytes > FEW_BYTES;
        // An idle volume may need no pause at all, and copying many changes would need a long one.
        if is_idle || has_changed_much {
            return Ok(None);
        }
        let last_backup = ParentSnapshot {
            id: &backup.id,
            changed_since,
            may_be_torn: false,
        };
        match self.staged_pass(index, &last_backup) {
            Ok(draft) => Ok(Some(draft)),
            Err(JobError::NoView(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Runs a live pass. If the pods wrote meanwhile, a staged pass follows, or a paused pass if no
    /// view is possible.
    fn start_with_live_pass(
        &self,
        surveyed: IndexedScan,
        parent: Option<&Snapshot>,
        warnings: &mut Vec<String>,
    ) -> Result<ConsistentDraft, JobError> {
        let IndexedScan {
            scan: scan_before,
            index: index_before,
        } = surveyed;
        let parent_id = parent.map(|parent| parent.short_id.as_str());
        let live_draft =
            self.restic
                .backup(Mount::ReadOnly(&self.source), parent_id, DRAFT, |done| {
                    self.report_progress(done, scan_before.bytes);
                    Ok(())
                })?;
        let after = self.scan_and_index(index_before.ok().as_ref())?;
        // The draft is consistent if no write was in progress at the survey, and none came later.
        let was_idle = scan_before.latest_ctime < self.recent_since;
        let is_unchanged = after.scan.fingerprint == scan_before.fingerprint;
        if was_idle && is_unchanged && self.context.member.is_alone() {
            return self.accept_draft(live_draft, after);
        }
        self.context.meet(Step::Prepared, false)?;

        let live_snapshot = ParentSnapshot {
            id: &live_draft.id,
            changed_since: self.recent_since,
            may_be_torn: true,
        };
        // `obstacle` says why no view is possible.
        let (staged, index_after) = match after.index {
            Err(obstacle) => (Err(obstacle), None),
            Ok(index) => match self.staged_pass(&index, &live_snapshot) {
                Ok(draft) => (Ok(draft), Some(index)),
                Err(JobError::NoView(obstacle)) => (Err(obstacle), Some(index)),
                Err(error) => return Err(error),
            },
        };
        let needs_paused_pass = self.context.meet(Step::Uploaded, staged.is_err())?;
        let obstacle = match staged {
            Ok(draft) if !needs_paused_pass => return Ok(draft),
            Ok(draft) => {
                // Free the space of the copied files.
                drop(draft);
                ViewError::OtherVolume
            }
            Err(obstacle) => obstacle,
        };

        let draft = self.paused_pass(index_after.as_ref(), &live_draft.id)?;
        if !self.total_pause.get().is_zero() {
            warnings.push(format!(
                "the volume's pods stayed paused during the upload, because {obstacle}"
            ));
        }
        Ok(draft)
    }

    /// Runs a staged pass. `previous_index` is the volume's metadata from the previous scan.
    fn staged_pass(
        &self,
        previous_index: &Index,
        parent: &ParentSnapshot<'_>,
    ) -> Result<ConsistentDraft, JobError> {
        let Self {
            context, source, ..
        } = self;
        // The spool stores the copied files. Opening it or FUSE can fail, so do both before the
        // pods are paused.
        let fuse_connection = Connection::open()?;
        let mut spool = Spool::new(
            source.parent().unwrap_or(source),
            &*context.node.disk_reserve,
        )?;
        let pause = Pause::begin(context, self.max_pause, Step::Staged)?;
        context
            .control
            .set_progress("copying the last changes while the pods are paused");
        let mapped = &mapped_inodes(&context.users()?);
        let selection = Selection {
            since: parent.changed_since,
            may_be_torn: parent.may_be_torn,
            mapped,
        };
        // Give up copying well before `max_pause`, so that another pass can follow. Exceeding
        // `max_pause` would fail the whole backup.
        let copy_time_limit = self.max_pause * 3 / 4;
        let staged = view::stage(
            source,
            context.control,
            previous_index,
            &selection,
            &mut spool,
            copy_time_limit,
        );
        // Resume the pods and count the pause, even if the copying has failed.
        let elapsed = pause.finish()?;
        self.total_pause.set(self.total_pause.get() + elapsed);
        let (scan, index) = staged?;
        check_holes(context, &scan)?;
        // Mark the memory-mapped files as changed. They may be written and unmapped before the next
        // backup without any change to their timestamps.
        touch(source, context.control, mapped, None)?;
        let view = Arc::new(View::new(source, index, Some(spool))?);
        Ok(ConsistentDraft {
            id: self.upload_view(fuse_connection, &view, parent.id, DRAFT, scan.bytes)?,
            scan,
            view: Some(view),
        })
    }

    /// Runs a paused pass. `previous_index` is the volume's metadata from the previous scan.
    fn paused_pass(
        &self,
        previous_index: Option<&Index>,
        parent_id: &str,
    ) -> Result<ConsistentDraft, JobError> {
        let Self {
            context, source, ..
        } = self;
        let control = context.control;
        let pause = Pause::begin(context, self.max_pause, Step::Captured)?;
        control.set_progress("saving the last changes while the pods are paused");
        let mapped = mapped_inodes(&context.users()?);
        // Make restic read the memory-mapped and the recently changed files again, because the live
        // pass may have read them in the middle of a write.
        touch(source, control, &mapped, Some(self.recent_since))?;
        // Scan before and after the upload, to prove that nothing wrote to the volume in between.
        let before_upload = match previous_index {
            Some(_) => self.scan_and_index(previous_index)?,
            // The previous scan could not build an index, so this one does not try. The error only
            // stands for the absent index, and is never reported.
            None => IndexedScan {
                scan: scan_volume(source, control)?,
                index: Err(ViewError::Size(view::MAX_BYTES)),
            },
        };
        // `Pause::elapsed` fails if the pause has run out.
        let abort_if_overdue = |_| pause.elapsed().map(drop);
        let draft = self.restic.backup(
            Mount::ReadOnly(source),
            Some(parent_id),
            DRAFT,
            abort_if_overdue,
        )?;
        let after_upload = scan_volume(source, control)?;
        let elapsed = pause.finish()?;
        if after_upload.fingerprint != before_upload.scan.fingerprint {
            return Err(JobError::Changed);
        }
        // As in `staged_pass`, mark the memory-mapped files as changed for the next backup.
        touch(source, control, &mapped, None)?;
        self.total_pause.set(self.total_pause.get() + elapsed);
        self.accept_draft(draft, before_upload)
    }

    /// Tags the draft as a backup, normally with `restic tag`.
    ///
    /// Since version 0.17, that command needs an exclusive lock, which it cannot get while anything
    /// reads the repository. The fallback saves the view as another snapshot, with the tags. That
    /// run reads no file contents, because the draft is its parent.
    fn tag_as_backup(&self, draft: &ConsistentDraft, sequence: i64) -> Result<(), JobError> {
        self.context.control.set_progress("recording the backup");
        let Scan {
            bytes, fingerprint, ..
        } = &draft.scan;
        let tags = snapshot::tags(
            self.context.volume,
            self.total_pause.get().as_millis(),
            *bytes,
            fingerprint,
            sequence,
        );
        let restic_tag = || {
            self.restic
                .run(&["tag", "--no-lock", "--set", &tags, &draft.id])
        };
        // Without a view, there is no fallback.
        let Some(view) = &draft.view else {
            return restic_tag();
        };
        // Skip `restic tag` on 0.17, because 0.17.0 and 0.17.1 exit with 0 even if they fail to get
        // the lock.
        if self.restic.version()? != (0, 17) {
            match restic_tag() {
                Err(error) if error.is_locked() => {}
                result => return result,
            }
        }
        // Use the fallback, unless FUSE is not available.
        match Connection::open() {
            Ok(connection) => self
                .upload_view(connection, view, &draft.id, &tags, *bytes)
                .map(drop),
            Err(_) => restic_tag(),
        }
    }

    /// Backs up the view through FUSE, and returns the snapshot's ID.
    fn upload_view(
        &self,
        connection: Connection,
        view: &Arc<View>,
        parent_id: &str,
        tags: &str,
        bytes: u64,
    ) -> Result<String, JobError> {
        let mount = connection.serve(view)?;
        let draft = self.restic.backup(
            Mount::Detached(mount.as_fd()),
            Some(parent_id),
            tags,
            |done| {
                self.report_progress(done, bytes);
                Ok(view.check()?)
            },
        );
        // Check the view first, because its error explains why restic has failed.
        view.check()?;
        let draft = draft?;
        require_complete(draft)
    }

    /// Scans the volume. The extended attributes of unchanged files are taken from
    /// `previous_index`.
    fn scan_and_index(&self, previous_index: Option<&Index>) -> Result<IndexedScan, JobError> {
        view::scan_and_index(&self.source, self.context.control, previous_index, |_| {
            Ok(None)
        })
    }

    /// Accepts the draft of a live or a paused pass, which is known to contain the volume in
    /// `state`.
    fn accept_draft(&self, draft: Draft, state: IndexedScan) -> Result<ConsistentDraft, JobError> {
        let id = require_complete(draft)?;
        let view = match state.index {
            Ok(index) => Some(Arc::new(View::new(&self.source, index, None)?)),
            Err(_) => None,
        };
        Ok(ConsistentDraft {
            id,
            scan: state.scan,
            view,
        })
    }

    fn report_progress(&self, done: u64, bytes: u64) {
        let progress = format!("saving: {} of {}", mib(done.min(bytes)), mib(bytes));
        self.context.control.set_progress(progress);
    }
}

/// Returns the draft's ID, or fails if restic could not read some files.
fn require_complete(draft: Draft) -> Result<String, JobError> {
    match draft.completeness {
        Ok(()) => Ok(draft.id),
        Err(error) => Err(error),
    }
}
