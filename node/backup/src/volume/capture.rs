//! Saves a point-in-time snapshot of a volume, while pausing its pods as briefly as possible.
//!
//! [`survey`] first scans the volume while its pods run. [`save`] then runs one or more *passes*. A
//! pass is one run of `restic backup`, and produces a *draft* snapshot. The draft is tagged as a
//! backup once it is known to be consistent. The passes are tried in this order:
//!
//! 1. A *live* pass saves the volume while the pods run, and is valid if they wrote nothing. It is
//!    skipped if the pods are writing, but have changed little since the last backup.
//! 2. A *staged* pass pauses the pods only to record a [`View`], and uploads the view later.
//! 3. If a view is impossible, a *paused* pass uploads the remaining changes during the pause.
//!
//! A view is a frozen image of the volume, which restic reads through FUSE. It consists of an
//! [`Index`] with the metadata of all files, and a temporary file, the *spool*, with copies of the
//! changed files. A [`Scan`] summarizes the volume, and its `fingerprint` is a hash of the volume's
//! metadata.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use caravel_backup::mib;
use rustix::fd::AsFd as _;

use crate::context::Context;
use crate::error::JobError;
use crate::program::Mount;
use crate::restic::snapshot::{self, DRAFT, Snapshot};
use crate::restic::{Draft, Restic};
use crate::volume::losses::Losses;
use crate::volume::pause::Pause;
use crate::volume::scan::{Scan, mapped_inodes, scan, touch};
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
    state: IndexedScan,
    /// The metadata that restic cannot preserve.
    losses: Losses,
}

impl Survey {
    pub fn fingerprint(&self) -> &str {
        &self.state.scan.fingerprint
    }
}

pub(crate) struct Captured {
    pub fingerprint: String,
    pub warning: Option<String>,
}

pub(crate) fn survey(context: &Context<'_>) -> Result<Survey, JobError> {
    let source = context.volume_directory()?;
    context.control.set_progress("scanning for changes");
    let now = caravel_host::clock::kernel()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let recent_since = now.as_secs().cast_signed() - MAX_WRITE_SECONDS;
    // Update the ctime of the files that the pods have memory-mapped, so that restic reads them
    // again. A write through a mapping may change no timestamp.
    touch(
        &source,
        context.control,
        &mapped_inodes(&context.users()?),
        None,
    )?;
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

/// Saves one snapshot that is tagged `consistent`, and may leave drafts behind. restic skips the
/// files that are unchanged since the snapshot `parent`. Without a parent, it reads every file.
pub(crate) fn save(
    context: &Context<'_>,
    restic: &Restic<'_>,
    survey: Survey,
    parent: Option<&Snapshot>,
    max_pause: Duration,
) -> Result<Captured, JobError> {
    check_holes(context, &survey.state.scan)?;
    let passes = Passes {
        context,
        restic,
        source: survey.source,
        recent_since: survey.recent_since,
        max_pause,
        paused: Cell::default(),
    };
    let mut warnings = survey.losses.warnings(|| restic.version())?;
    let pass = match passes.try_staged_first(&survey.state, parent) {
        Ok(Some(pass)) => pass,
        Ok(None) | Err(JobError::NoView(_)) => {
            passes.live_first(survey.state, parent, &mut warnings)?
        }
        Err(error) => return Err(error),
    };
    passes.commit(&pass)?;
    Ok(Captured {
        fingerprint: pass.scan.fingerprint,
        warning: Some(warnings.join("; ")).filter(|text| !text.is_empty()),
    })
}

fn check_holes(context: &Context<'_>, scan: &Scan) -> Result<(), JobError> {
    if scan.holes > context.volume.capacity.saturating_add(EXTRA_HOLE_BYTES) {
        return Err(JobError::Sparse(scan.holes));
    }
    Ok(())
}

/// The result of a successful pass: a complete and consistent draft.
struct Pass {
    id: String,
    scan: Scan,
    view: Option<Arc<View>>,
}

struct Passes<'a> {
    context: &'a Context<'a>,
    restic: &'a Restic<'a>,
    source: PathBuf,
    /// See [`Survey::recent_since`].
    recent_since: i64,
    max_pause: Duration,
    /// The total duration of the pauses so far, including those of failed passes.
    paused: Cell<Duration>,
}

impl Passes<'_> {
    /// Runs a staged pass without a live pass before it, if that is cheaper. Returns `None` if a
    /// live pass is worthwhile: either much has changed, or the volume is idle and may need no
    /// pause at all.
    fn try_staged_first(
        &self,
        state: &IndexedScan,
        parent: Option<&Snapshot>,
    ) -> Result<Option<Pass>, JobError> {
        let (Ok(index), Some(parent)) = (&state.index, parent.and_then(Snapshot::backup)) else {
            return Ok(None);
        };
        // A backup captures the volume at the start of its pause, but gets its timestamp
        // afterwards. Subtract the pause, so that no change since that backup is missed.
        let earliest =
            parent.time.as_second() - (parent.pause_ms / 1000).cast_signed() - MAX_WRITE_SECONDS;
        let since = earliest.min(self.recent_since);
        let (files, bytes) = index.changes_since(since);
        if state.scan.latest_ctime < self.recent_since || files > FEW_FILES || bytes > FEW_BYTES {
            return Ok(None);
        }
        self.staged(index, &parent.id, since, false).map(Some)
    }

    /// Runs a live pass. If the pods wrote meanwhile, a staged pass follows, or a paused pass if no
    /// view is possible.
    fn live_first(
        &self,
        before: IndexedScan,
        parent: Option<&Snapshot>,
        warnings: &mut Vec<String>,
    ) -> Result<Pass, JobError> {
        let IndexedScan {
            scan: before,
            index,
        } = before;
        let parent = parent.map(|parent| parent.short_id.as_str());
        let draft = self
            .restic
            .backup(Mount::ReadOnly(&self.source), parent, DRAFT, |done| {
                self.report(done, before.bytes);
                Ok(())
            })?;
        let after = self.scan_and_index(index.ok().as_ref())?;
        if before.latest_ctime < self.recent_since && after.scan.fingerprint == before.fingerprint {
            return self.pass(draft, after);
        }
        let (obstacle, index) = match after.index {
            Err(obstacle) => (obstacle, None),
            Ok(index) => match self.staged(&index, &draft.id, self.recent_since, true) {
                Err(JobError::NoView(obstacle)) => (obstacle, Some(index)),
                result => return result,
            },
        };
        let pass = self.paused(index.as_ref(), &draft.id)?;
        if !self.paused.get().is_zero() {
            warnings.push(format!(
                "the volume's pods stayed paused during the upload, because {obstacle}"
            ));
        }
        Ok(pass)
    }

    /// Runs a staged pass that copies the files changed at or after `since`, in Unix seconds.
    /// `may_be_torn` means that the snapshot `parent` may have read those files in the middle of a
    /// write.
    fn staged(
        &self,
        earlier: &Index,
        parent: &str,
        since: i64,
        may_be_torn: bool,
    ) -> Result<Pass, JobError> {
        let Self {
            context, source, ..
        } = self;
        let connection = Connection::open()?;
        let mut spool = Spool::new(
            source.parent().unwrap_or(source),
            &*context.node.disk_reserve,
        )?;
        let pause = Pause::begin(context, self.max_pause)?;
        context
            .control
            .set_progress("copying the last changes while the pods are paused");
        let mapped = &mapped_inodes(&context.users()?);
        let selection = Selection {
            since,
            may_be_torn,
            mapped,
        };
        let budget = self.max_pause * 3 / 4;
        let staged = view::stage(
            source,
            context.control,
            earlier,
            &selection,
            &mut spool,
            budget,
        );
        let paused = pause.elapsed()?;
        drop(pause);
        self.paused.set(self.paused.get() + paused);
        let (scan, index) = staged?;
        check_holes(context, &scan)?;
        // Mark the memory-mapped files as changed. They may be written and unmapped before the next
        // backup without any change to their timestamps.
        touch(source, context.control, mapped, None)?;
        let view = Arc::new(View::new(source, index, Some(spool))?);
        Ok(Pass {
            id: self.upload(connection, &view, parent, DRAFT, scan.bytes)?,
            scan,
            view: Some(view),
        })
    }

    /// Runs a paused pass. `earlier` is the volume's metadata from the previous scan.
    fn paused(&self, earlier: Option<&Index>, parent: &str) -> Result<Pass, JobError> {
        let Self {
            context, source, ..
        } = self;
        let control = context.control;
        let pause = Pause::begin(context, self.max_pause)?;
        control.set_progress("saving the last changes while the pods are paused");
        let mapped = mapped_inodes(&context.users()?);
        touch(source, control, &mapped, Some(self.recent_since))?;
        let before = match earlier {
            Some(_) => self.scan_and_index(earlier)?,
            None => IndexedScan {
                scan: scan(source, control)?,
                index: Err(ViewError::Size(view::MAX_BYTES)),
            },
        };
        // `elapsed` fails if the pause has run out, which aborts the upload.
        let observe = |_| pause.elapsed().map(drop);
        let draft = self
            .restic
            .backup(Mount::ReadOnly(source), Some(parent), DRAFT, observe)?;
        let after = scan(source, control)?;
        let paused = pause.elapsed()?;
        drop(pause);
        if after.fingerprint != before.scan.fingerprint {
            return Err(JobError::Changed);
        }
        touch(source, control, &mapped, None)?;
        self.paused.set(self.paused.get() + paused);
        self.pass(draft, before)
    }

    /// Tags the draft as a backup. Since version 0.17, `restic tag` needs an exclusive lock, which
    /// it cannot get while anything reads the repository. In that case the view is saved as another
    /// snapshot, with the tags. That run reads no file contents, because the draft is its parent.
    fn commit(&self, pass: &Pass) -> Result<(), JobError> {
        self.context.control.set_progress("recording the backup");
        let Scan {
            bytes, fingerprint, ..
        } = &pass.scan;
        let tags = snapshot::tags(
            self.context.volume,
            self.paused.get().as_millis(),
            *bytes,
            fingerprint,
        );
        let tag = || {
            self.restic
                .run(&["tag", "--no-lock", "--set", &tags, &pass.id])
        };
        let Some(view) = &pass.view else {
            return tag();
        };
        // Skip `restic tag` on 0.17, because 0.17.0 and 0.17.1 exit with 0 even if they fail to get
        // the lock.
        if self.restic.version()? != (0, 17) {
            match tag() {
                Err(error) if error.is_locked() => {}
                result => return result,
            }
        }
        match Connection::open() {
            Ok(connection) => self
                .upload(connection, view, &pass.id, &tags, *bytes)
                .map(drop),
            Err(_) => tag(),
        }
    }

    /// Backs up the view through FUSE, and returns the snapshot's ID.
    fn upload(
        &self,
        connection: Connection,
        view: &Arc<View>,
        parent: &str,
        tags: &str,
        bytes: u64,
    ) -> Result<String, JobError> {
        let mount = connection.serve(view)?;
        let draft =
            self.restic
                .backup(Mount::Detached(mount.as_fd()), Some(parent), tags, |done| {
                    self.report(done, bytes);
                    Ok(view.check()?)
                });
        view.check()?;
        let draft = draft?;
        draft.completeness.map(|()| draft.id)
    }

    /// The extended attributes of unchanged files are taken from `earlier`.
    fn scan_and_index(&self, earlier: Option<&Index>) -> Result<IndexedScan, JobError> {
        view::scan_and_index(&self.source, self.context.control, earlier, |_| Ok(None))
    }

    /// Accepts `draft` as a pass. `state` must be the state that the draft contains.
    fn pass(&self, draft: Draft, state: IndexedScan) -> Result<Pass, JobError> {
        draft.completeness?;
        let view = state
            .index
            .ok()
            .map(|index| View::new(&self.source, index, None));
        Ok(Pass {
            id: draft.id,
            scan: state.scan,
            view: view.transpose()?.map(Arc::new),
        })
    }

    fn report(&self, done: u64, bytes: u64) {
        let progress = format!("saving: {} of {}", mib(done.min(bytes)), mib(bytes));
        self.context.control.set_progress(progress);
    }
}
