//! Backs up a local volume, verifies one of its backups, or lists its backups. The leader sends a
//! job to the volume's node, which runs restic on the repository that the volume's StorageClass
//! configures.
//!
//! Two annotations on the PersistentVolume hold the results. The [`Record`] has the progress of one
//! operation, and the [`Status`] describes the volume's backups.
//!
//! A backup is *checked* if a node has found all its data files in the repository. It is *verified*
//! if a node has restored it as a test.

use caravel_api::{ObjectMetaExt as _, time};
use caravel_backup::job::{Backup, MAX_LISTED, Outcome, Work};
use caravel_backup::operation::{OPERATION, Operation, Phase, Request};
use caravel_backup::status::{Failure, LastBackup, Read, Status};
use caravel_backup::{LAST_BACKUP, LAST_PAUSE, last_backup, mib};
use caravel_controllers::storage::binding::annotate;
use caravel_controllers::storage::indexes::claim_name;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::jiff::Timestamp;

use super::error::StepError;
use super::group::{Group, MAX_VOLUMES};
use super::jobs::Jobs;
use super::record::{Record, shortened};
use super::turns::{Turn, Turns};
use super::{repository, rotation};

/// The maximum bytes of a backup's ID and its volume's name together. A node supplies both, and
/// they are stored in annotations, so they must be limited.
const MAX_NAME_BYTES: usize = 64;
/// A backup that is dated further in the future was made by a node with a wrong clock.
const MAX_SKEW_SECONDS: i64 = 60;

/// A node's answer to a backup job.
struct BackupResult {
    /// The backup that has the volume's current content.
    backup: Backup,
    /// Whether the job saved `backup`. Otherwise the volume is unchanged since that backup.
    is_new: bool,
    /// Whether the node has confirmed that all data of `backup` is in the repository.
    is_checked: bool,
    warning: Option<String>,
}

impl BackupResult {
    fn of(outcome: Outcome) -> Result<Self, StepError> {
        let result = match outcome {
            Outcome::Saved {
                backup,
                warning,
                checked: true,
            } => Self {
                backup,
                is_new: true,
                is_checked: true,
                warning,
            },
            // A node of release 0.5.0 does not check backups. Its only warning is the reason why
            // old backups were not removed.
            Outcome::Saved {
                backup,
                warning,
                checked: false,
            } => Self {
                backup,
                is_new: true,
                is_checked: false,
                warning: warning.map(|why| format!("Old backups were not removed: {why}")),
            },
            Outcome::Current { backup, warning } => Self {
                backup,
                is_new: false,
                is_checked: true,
                warning,
            },
            Outcome::Unchanged(backup) => Self {
                backup,
                is_new: false,
                is_checked: false,
                warning: None,
            },
            _ => return Err(StepError::Protocol),
        };
        if result.backup.id.len() > MAX_NAME_BYTES {
            return Err(StepError::Protocol);
        }
        Ok(result)
    }
}

/// Waits for the backup's turn, has `node` save the backup, and records the result.
pub(super) async fn back_up(
    record: &Record,
    turns: &Turns,
    volume: &PersistentVolume,
    node: &str,
) -> Result<(), StepError> {
    // A backup pauses the volume's pods, so it waits for its turn among the workload's replicas.
    // The first `repository::of` only validates the settings before that wait. The second reads
    // them again, since they may have changed meanwhile.
    repository::of(&record.cluster(), volume)?;
    let claim = claim_name(volume).unwrap_or_default();
    let find_group = || caravel_host::blocking(|| Group::of(&record.cluster(), &claim, node));
    let others = find_group().names();
    let turn = turns.wait(record, &claim, node, &others).await;
    let group = find_group();
    group.start_others(record, node).await?;
    let (repository, class) = repository::of(&record.cluster(), volume)?;
    let started = time::now();
    let status = Status::of(volume);
    let has_repository_changed = status.other_repository(&class.policy.repository).is_some();
    // The part of the repository whose contents this job also reads back, to detect damage.
    let read_data = rotation::next(&status, &class.policy, started);
    let work = Work::Backup {
        repository,
        retention: class.policy.retention,
        max_pause: class.policy.max_pause.max(group.max_pause),
        has_backups: last_backup(volume).is_some() && !has_repository_changed,
        read_data,
        // After damage, the last backup cannot be trusted, so the node reads every file again.
        saves_all_files: status.damage.is_some(),
        together_with: group.names(),
    };
    let mut jobs = Jobs::new(record, volume);
    jobs.volume.settings = class.policy.recorded_settings();
    let outcome = jobs.run(node, work).await?;
    let BackupResult {
        backup,
        is_new,
        is_checked,
        warning,
    } = BackupResult::of(outcome)?;
    let summary = if is_new {
        format!("saved backup {} of {}", backup.id, mib(backup.bytes))
    } else {
        format!("nothing has changed since backup {}", backup.id)
    };
    let pause_ms = if is_new { backup.pause_ms } else { 0 };
    let mut warning_lines = pause_warnings(&turn, &group, pause_ms);
    warning_lines.extend(warning);
    let warnings = warning_lines.join("\n");
    let message = format!("{summary}; pods were paused for {pause_ms} ms\n{warnings}");
    let last = LastBackup {
        position: Some(backup.position()),
        id: backup.id,
        time: started,
        repository: class.policy.repository,
        password_digest: class.password_digest,
        checked: is_checked.then_some(started),
    };
    // A node that does not check backups has not read any data back either.
    let read = match read_data {
        Some(subset) if is_checked => Some(Read {
            time: started,
            subset,
        }),
        _ => None,
    };
    record
        .write(message.trim_end(), |volume, operation| {
            operation.phase = Phase::Succeeded;
            annotate(&mut volume.metadata, LAST_PAUSE, &pause_ms.to_string());
            let mut status = set_last_backup(volume, &last);
            status.failure = None;
            status.warning = (!warnings.is_empty()).then(|| shortened(&warnings).to_owned());
            status.read = read.or(status.read);
            // Only a read of the whole repository shows that earlier damage is gone.
            if read.is_some_and(|read| read.subset == rotation::ALL) {
                status.damage = None;
            }
            status.write_to(volume);
        })
        .await
}

fn pause_warnings(turn: &Turn, group: &Group, pause_ms: u64) -> Vec<String> {
    let mut lines = Vec::new();
    // A backup may run in spite of a PodDisruptionBudget. Warn of that only if pods were paused.
    if pause_ms > 0
        && let Some(budget) = &turn.exceeded_budget
    {
        lines.push(format!(
            "The pods were paused although the PodDisruptionBudget {budget} did not allow it."
        ));
    }
    if group.is_too_large {
        lines.push(format!(
            "The pods have more than {MAX_VOLUMES} volumes, so each is saved at its own instant."
        ));
    }
    lines
}

/// Has `node` restore the backup `id` as a test, and records the result. Without an ID, the
/// repository's newest backup is verified.
pub(super) async fn verify(
    record: &Record,
    volume: &PersistentVolume,
    node: &str,
    id: Option<String>,
) -> Result<(), StepError> {
    let (repository, class) = repository::of(&record.cluster(), volume)?;
    let started = time::now();
    let is_newest = id.is_none();
    let work = Work::Verify {
        repository,
        backup: id,
    };
    let (backup, was_compared) = match Jobs::new(record, volume).run(node, work).await? {
        Outcome::Verified {
            backup,
            was_compared,
        } if backup.id.len() <= MAX_NAME_BYTES => (backup, was_compared),
        _ => return Err(StepError::Protocol),
    };
    let comparison = if was_compared {
        "and its files equal the volume's"
    } else {
        "but was not compared with the volume, which has changed since"
    };
    let message = format!(
        "verified backup {} of {}: it was restored, {comparison}",
        backup.id,
        mib(backup.bytes)
    );
    let last_backup_time = time_as_last_backup(volume, &backup, is_newest, was_compared, started);
    let last = last_backup_time.map(|time| LastBackup {
        position: Some(backup.position()),
        id: backup.id,
        time,
        repository: class.policy.repository,
        password_digest: class.password_digest,
        checked: Some(started),
    });
    record
        .write(&message, |volume, operation| {
            operation.phase = Phase::Succeeded;
            if let Some(last) = &last {
                let mut status = set_last_backup(volume, last);
                status.damage = None;
                status.write_to(volume);
            }
        })
        .await
}

/// Decides whether a verified backup is recorded as the volume's last backup. If so, it returns the
/// time up to which that backup has the volume's data.
fn time_as_last_backup(
    volume: &PersistentVolume,
    verified: &Backup,
    is_newest: bool,
    was_compared: bool,
    started: Timestamp,
) -> Option<Timestamp> {
    // The status may already name this backup, which now counts as checked.
    if let Some(last) = Status::of(volume).last
        && last.id == verified.id
    {
        return Some(last.time);
    }
    // An older backup, or one of another volume, says nothing about the last backup.
    if !is_newest || verified.volume != volume.metadata.name() {
        return None;
    }
    // The backup in the status was lost, or release 0.5.0 recorded none, so this one takes its
    // place. If its files equal the volume's, it holds everything that was written until now.
    if was_compared {
        return Some(started);
    }
    // A time in the future does not say how old the backup is.
    let is_plausible = verified.time <= time::after(started, MAX_SKEW_SECONDS);
    is_plausible.then(|| time::seconds(verified.time).min(started))
}

/// Annotates the volume with the time of its last backup. Returns the updated status, which the
/// caller must store with `Status::write_to`.
fn set_last_backup(volume: &mut PersistentVolume, last: &LastBackup) -> Status {
    let mut status = Status::of(volume);
    // The old status does not apply if it describes another repository.
    if status.other_repository(&last.repository).is_some() {
        status = Status::default();
    }
    status.last = Some(last.clone());
    status.is_in_doubt = false;
    annotate(&mut volume.metadata, LAST_BACKUP, &time::rfc3339(last.time));
    status
}

/// Marks the last backup as in doubt after a failed operation, if the failure suggests that it may
/// not be restorable. `Status::damage` is set only if the backups are known to be damaged.
pub(super) fn record_failure(volume: &mut PersistentVolume, request: &Request, error: &StepError) {
    let message = shortened(&error.to_string()).to_owned();
    let mut status = Status::of(volume);
    // The status has restic's short ID, which is a prefix of the full one.
    let is_last = |id: &str| {
        status
            .last
            .as_ref()
            .is_some_and(|last| id.starts_with(&last.id))
    };
    let failed_on_node = matches!(error, StepError::Job(..));
    // A failed backup, or a failed verification of the newest backup, always casts doubt. A restore
    // of the last backup, or a listing, does so only if the job itself failed on the node.
    let casts_doubt = match request {
        Request::Backup | Request::Verify { backup: None } => true,
        Request::Restore { backup } => is_last(backup) && failed_on_node,
        Request::List => status.last.is_some() && failed_on_node,
        _ => false,
    };
    if matches!(error, StepError::Damaged(..)) {
        status.damage = Some(message.clone());
    } else if !casts_doubt {
        return;
    }
    if *request == Request::Backup {
        // Keep the time of the first failure in a row.
        let since = status
            .failure
            .map_or_else(time::now, |failure| failure.since);
        status.failure = Some(Failure { since, message });
    }
    status.is_in_doubt = true;
    status.write_to(volume);
}

/// Has `node` list the backups, and stores the list in the record. If the last backup is missing
/// from the list, that is recorded as damage.
pub(super) async fn list(
    record: &Record,
    volume: &PersistentVolume,
    node: &str,
) -> Result<(), StepError> {
    let (repository, class) = repository::of(&record.cluster(), volume)?;
    let mut backups = match Jobs::new(record, volume)
        .run(node, Work::List { repository })
        .await?
    {
        Outcome::Listed(backups) if fits_in_record(&backups) => backups,
        _ => return Err(StepError::Protocol),
    };
    // The last backup is lost if a complete listing has neither that backup nor a newer backup of
    // this volume.
    let lost_backup = Status::of(volume).last.filter(|last| {
        let is_complete = backups.len() < MAX_LISTED;
        last.repository == class.policy.repository
            && is_complete
            && !backups
                .iter()
                .any(|backup| is_same_or_newer(backup, last, &record.volume))
    });
    for backup in &mut backups {
        // Drop these fields to keep the annotation small.
        backup.sequence = None;
        backup.capacity = None;
        backup.class = None;
        backup.access_modes.clear();
        backup.settings.clear();
    }
    record
        .write("", |volume, operation| {
            operation.phase = Phase::Succeeded;
            operation.backups.clone_from(&backups);
            // Report no loss while another operation runs. A concurrent backup may have saved a
            // newer backup, and removed the backup that the status names.
            let is_idle = Operation::of(volume, OPERATION).is_none_or(|other| !other.is_active());
            let mut status = Status::of(volume);
            if let Some(lost) = &lost_backup
                && is_idle
                && status.last.as_ref() == Some(lost)
            {
                status.damage = Some(format!(
                    "node {node} did not find backup {} in the repository",
                    lost.id
                ));
                status.is_in_doubt = true;
                status.write_to(volume);
            }
        })
        .await
}

fn is_same_or_newer(backup: &Backup, last: &LastBackup, volume: &str) -> bool {
    let position = last.position.unwrap_or(last.time.as_microsecond());
    backup.id == last.id || (backup.volume == volume && backup.position() > position)
}

fn fits_in_record(backups: &[Backup]) -> bool {
    backups.len() <= MAX_LISTED
        && backups
            .iter()
            .all(|backup| backup.id.len() + backup.volume.len() <= MAX_NAME_BYTES)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn dated(second: i64, sequence: Option<i64>) -> Backup {
        let time = Timestamp::from_second(second).unwrap();
        let backup = json!({"id": "1", "volume": "v", "time": time, "sequence": sequence, "bytes": 0, "pauseMs": 0});
        serde_json::from_value(backup).unwrap()
    }

    #[test]
    fn only_a_backup_that_was_made_later_replaces_the_last_one() {
        // The last backup was made at second 100, after one that is dated second 9000.
        let last = json!({"id": "2", "time": "1970-01-01T00:01:40Z", "position": 9_000_000_001_i64, "repository": "/a", "passwordDigest": ""});
        let last: LastBackup = serde_json::from_value(last).unwrap();
        assert!(!is_same_or_newer(&dated(9000, None), &last, "v"));
        assert!(is_same_or_newer(&dated(1, Some(9_000_000_002)), &last, "v"));
    }

    #[test]
    fn a_verified_backup_from_the_future_does_not_count_as_made_now() {
        let volume = json!({"metadata": {"name": "v"}});
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        let now = Timestamp::from_second(100).unwrap();
        for (second, expected) in [(50, Some(50)), (110, Some(100)), (9000, None)] {
            let recorded = time_as_last_backup(&volume, &dated(second, None), true, false, now);
            assert_eq!(recorded.map(|time| time.as_second()), expected, "{second}");
        }
    }

    #[test]
    fn a_listing_is_limited_in_entries_and_in_bytes_of_names() {
        // An ID of 8 bytes and a volume name of 56 add up to exactly `MAX_NAME_BYTES`.
        for (count, id_length, volume_length, expected) in [
            (MAX_LISTED, 8, 56, true),
            (MAX_LISTED + 1, 8, 56, false),
            (1, 8, 57, false),
            (1, 9, 56, false),
        ] {
            let backup = Backup {
                id: "1".repeat(id_length),
                volume: "v".repeat(volume_length),
                time: time::now(),
                sequence: None,
                bytes: 0,
                pause_ms: 0,
                capacity: None,
                class: None,
                access_modes: Vec::new(),
                settings: Default::default(),
            };
            let backups = vec![backup; count];
            assert_eq!(
                fits_in_record(&backups),
                expected,
                "{count} {id_length} {volume_length}"
            );
        }
    }
}
