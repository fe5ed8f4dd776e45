//! Makes sure that a volume has a current backup that can be restored, and removes its old backups.
//!
//! A *backup* is a restic snapshot that is known to capture the volume at a single instant. Any
//! other snapshot is a *draft*, which is left over from making a backup.
//!
//! `Run::back_up` takes these steps:
//!
//! 1. `save_and_check` saves a snapshot, unless the volume is unchanged since a backup. It then
//!    checks the repository, and repairs it if necessary.
//! 2. If the repository was full, `remove_old_snapshots` makes room, and step 1 is repeated.
//! 3. If step 1 failed and the repository was damaged, step 1 is repeated with every file read.
//! 4. `remove_old_snapshots` applies the retention policy. It removes no backup unless a check has
//!    shown that a remaining backup has all its data.

use std::time::Duration;

use caravel_backup::Retention;
use caravel_backup::job::{Backup, Outcome, Subset};

use crate::context::Context;
use crate::error::JobError;
use crate::group::Step;
use crate::restic::Restic;
use crate::restic::repair::{Health, check_and_repair};
use crate::restic::snapshot::{self, Snapshot};
use crate::spawn::in_parallel;
use crate::volume::capture::{self, Survey};

/// Up to this many obsolete drafts are left in the repository, and are removed with the next
/// expired backup. Removing snapshots takes about as long as a small backup, so it is done in
/// batches.
const MAX_DRAFTS: usize = 3;

/// The fields of [`caravel_backup::job::Work::Backup`].
pub(crate) struct Settings {
    pub retention: Retention,
    pub max_pause: Duration,
    /// Whether the PersistentVolume records an earlier backup in this repository.
    pub has_backups: bool,
    /// The part of the repository's data that the check also reads back and verifies.
    pub read_data: Option<Subset>,
    /// Forces a new backup that reads every file, because the last backup cannot be trusted.
    pub reads_all_files: bool,
}

/// The files that restic reads when it saves a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FilesToRead {
    Changed,
    All,
}

struct Run<'a> {
    context: &'a Context<'a>,
    restic: &'a Restic<'a>,
    settings: Settings,
    /// The repository's snapshots, newest first.
    snapshots: Vec<Snapshot>,
    /// The result of the last check, or `None` if the repository has changed since.
    last_check: Option<Health>,
    /// The snapshots that this run saved and then found to lack data. These are short IDs:
    /// `Backup::id` is the same as `Snapshot::short_id`.
    incomplete_ids: Vec<String>,
    has_saved: bool,
    /// This stays true even if the damage was repaired.
    any_check_found_damage: bool,
    warnings: Vec<String>,
}

pub(crate) fn run(
    context: &Context<'_>,
    restic: &Restic<'_>,
    settings: Settings,
) -> Result<Outcome, JobError> {
    // Fail early if the volume's directory is missing.
    context.volume_directory()?;
    // A survey is a scan of the volume's metadata, whose fingerprint changes whenever a file does.
    let (survey, snapshots) = in_parallel(|| capture::survey(context), || restic.open_or_create());
    let mut run = Run {
        context,
        restic,
        settings,
        snapshots: snapshots?,
        last_check: None,
        incomplete_ids: Vec::new(),
        has_saved: false,
        any_check_found_damage: false,
        warnings: Vec::new(),
    };
    if run.settings.has_backups && run.newest_backup().is_none() {
        run.warn("the repository was empty: this volume's earlier backups are lost");
    }
    let backup = run.back_up(survey?)?;
    let warning = (!run.warnings.is_empty()).then(|| run.warnings.join("; "));
    Ok(if run.has_saved {
        Outcome::Saved {
            backup,
            warning,
            // This tells the leader that the repository has all of the backup's data.
            checked: true,
        }
    } else {
        Outcome::Current { backup, warning }
    })
}

impl Run<'_> {
    fn back_up(&mut self, survey: Survey) -> Result<Backup, JobError> {
        let is_out_of_space =
            |result: &Result<_, JobError>| result.as_ref().is_err_and(JobError::is_full);
        let files = match self.settings.reads_all_files {
            true => FilesToRead::All,
            false => FilesToRead::Changed,
        };
        let mut result = self.save_and_check(survey, files);
        // If the repository is full, remove old backups and try once more.
        if is_out_of_space(&result) {
            let has_made_room = self.remove_old_snapshots(&result).unwrap_or(false);
            if !has_made_room {
                return result;
            }
            result = self.save_and_check(capture::survey(self.context)?, files);
        }
        // A damaged repository can make the backup fail, because restic does not upload unchanged
        // files again even if their data is lost. Reading every file uploads that data anew.
        let may_lack_data = matches!(result, Err(JobError::Incomplete | JobError::Program { .. }));
        let is_checked_and_was_damaged = self.last_check.is_some() && self.any_check_found_damage;
        if may_lack_data && !is_out_of_space(&result) && is_checked_and_was_damaged {
            result = self.save_and_check(capture::survey(self.context)?, FilesToRead::All);
        }
        if self.last_check.is_some_and(|health| !health.is_intact) {
            self.warn("the repository has lost data, so some earlier backups cannot be restored");
        } else if self.any_check_found_damage {
            self.warn("the repository was damaged, and has been repaired");
        }
        if let Err(error) = self.remove_old_snapshots(&result) {
            self.warn(format!("old backups were not removed: {error}"));
        }
        result
    }

    /// Returns a complete backup of the volume. The newest backup is reused if it has the survey's
    /// fingerprint.
    fn save_and_check(&mut self, survey: Survey, files: FilesToRead) -> Result<Backup, JobError> {
        let restic = self.restic;
        self.last_check = None;
        let existing = snapshot::current(&self.snapshots, survey.fingerprint())
            .filter(|_| files == FilesToRead::Changed);
        // If one volume of a pod has changed, all are saved. This one may change before the pause.
        let must_save = self.context.meet(Step::Surveyed, existing.is_none())?;
        // The volume has not changed since that backup, so only the check is needed.
        if !must_save && let Some(backup) = existing {
            self.context.member.leave();
            let read_data = self.settings.read_data.take();
            self.record_check(check_and_repair(restic, read_data)?);
            return self.require_data(backup);
        }
        let saved = match self.save(survey, files) {
            // The lock may be left over from an interrupted job. Remove stale locks, and retry.
            Err(error) if error.is_locked() => {
                restic.unlock()?;
                self.save(capture::survey(self.context)?, files)
            }
            saved => saved,
        };
        // If the save stopped making progress, give up without checking the repository.
        if let Err(error @ JobError::Stalled(_)) = saved {
            return Err(error);
        }
        // Check even after a failed attempt, because the cause may be damage or a lack of space.
        // Data is read back only after a successful save, and at most once in a run.
        let read_data = if saved.is_ok() {
            self.settings.read_data.take()
        } else {
            None
        };
        let (check_result, list_result) = in_parallel(
            || check_and_repair(restic, read_data),
            || restic.snapshots(),
        );
        let (health, snapshots) = match (check_result, list_result) {
            (Ok(health), Ok(snapshots)) => (health, snapshots),
            // Damage is reported even if the save failed too. Otherwise the save's error wins.
            (Err(error), _) if error.is_damage() => return Err(error),
            (Err(error), _) | (_, Err(error)) => {
                return match saved {
                    Err(save_error) => Err(save_error),
                    Ok(_) => Err(error),
                };
            }
        };
        self.record_check(health);
        let snapshots_before_save = std::mem::replace(&mut self.snapshots, snapshots);
        let fingerprint = saved?;
        // The new backup has the saved fingerprint, and was not listed before the save.
        let backup =
            snapshot::with_fingerprint(&self.snapshots, &fingerprint, &snapshots_before_save);
        let backup = backup.ok_or(JobError::NotListed)?;
        let id = backup.id.clone();
        let result = self.require_data(backup);
        if matches!(result, Err(JobError::Incomplete)) {
            self.incomplete_ids.push(id);
        }
        result
    }

    /// Saves a snapshot, and returns the fingerprint of the state that was saved.
    fn save(&mut self, survey: Survey, files: FilesToRead) -> Result<String, JobError> {
        let parent = match files {
            FilesToRead::Changed => self.newest_backup(),
            FilesToRead::All => None,
        };
        let max_pause = self.settings.max_pause;
        let sequence = snapshot::next_sequence(&self.snapshots);
        let captured = capture::save(
            self.context,
            self.restic,
            survey,
            parent,
            sequence,
            max_pause,
        );
        // The pod's other volumes do not wait for the check, or for a second attempt.
        self.context.member.leave();
        let captured = captured?;
        self.has_saved = true;
        if let Some(warning) = captured.warning {
            self.warn(warning);
        }
        Ok(captured.fingerprint)
    }

    fn record_check(&mut self, health: Health) {
        self.any_check_found_damage |= health.was_repaired || !health.is_intact;
        self.last_check = Some(health);
    }

    /// Returns `backup` if the repository has all of its data, and fails otherwise.
    fn require_data(&self, backup: Backup) -> Result<Backup, JobError> {
        let is_intact = self.last_check.is_some_and(|health| health.is_intact);
        if is_intact || self.restic.has_all_blobs(&backup.id)? {
            return Ok(backup);
        }
        Err(JobError::Incomplete)
    }

    /// Removes the expired backups, the obsolete drafts, and this run's incomplete snapshots.
    /// `result` is this run's backup, which may have failed. Returns whether a snapshot was
    /// removed.
    fn remove_old_snapshots(
        &mut self,
        result: &Result<Backup, JobError>,
    ) -> Result<bool, JobError> {
        // Remove nothing from a repository that was not checked after its last change.
        let Some(health) = self.last_check else {
            return Ok(false);
        };
        let incomplete_ids = std::mem::take(&mut self.incomplete_ids);
        self.snapshots
            .retain(|snapshot| !incomplete_ids.contains(&snapshot.short_id));
        // Step 1: find a restorable backup. Old backups may be removed only if that one remains.
        let restorable = match (result, self.newest_backup().and_then(Snapshot::backup)) {
            // This run's backup has passed `require_data`.
            (Ok(backup), _) => Some(backup.clone()),
            // This run has failed, so the newest existing backup is tested instead.
            (Err(_), Some(newest)) => match self.require_data(newest) {
                // It lacks data too, so remove only this run's own incomplete snapshots.
                Err(JobError::Incomplete) if !incomplete_ids.is_empty() => {
                    let ids = Vec::from_iter(incomplete_ids.iter().map(String::as_str));
                    self.restic.forget(&ids)?;
                    return Ok(true);
                }
                Err(error) => return Err(error),
                Ok(backup) => Some(backup),
            },
            (Err(_), None) => None,
        };
        // Step 2: select the snapshots that the retention policy no longer keeps.
        let volume = &self.context.volume.name;
        let mut expired = snapshot::expired(&self.snapshots, volume, self.settings.retention);
        // Always keep the restorable backup, whatever the order of the snapshots is.
        if restorable.is_some() {
            expired.retain(|snapshot| snapshot.backup() != restorable);
        }
        // After a successful run, a few drafts can wait for the next removal (see `MAX_DRAFTS`).
        let has_only_drafts = expired.iter().all(|snapshot| snapshot.backup().is_none());
        let can_wait = has_only_drafts && expired.len() <= MAX_DRAFTS && health.is_intact;
        if can_wait && result.is_ok() && incomplete_ids.is_empty() {
            return Ok(false);
        }
        // Step 3: remove them, together with the incomplete snapshots.
        let ids = expired.iter().map(|snapshot| snapshot.short_id.as_str());
        let ids = Vec::from_iter(ids.chain(incomplete_ids.iter().map(String::as_str)));
        self.context.control.set_progress("removing old backups");
        if result.as_ref().is_err_and(JobError::is_full) {
            // This runs even without IDs, because it also frees the data of interrupted commands.
            self.restic.forget_without_space(&ids)?;
        } else if !ids.is_empty() {
            self.restic.forget(&ids)?;
        }
        Ok(!ids.is_empty())
    }

    fn newest_backup(&self) -> Option<&Snapshot> {
        snapshot::newest(&self.snapshots, &self.context.volume.name)
    }

    fn warn(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}
