//! Backs up a local volume, verifies one of its backups, or lists its backups. The leader sends a
//! *job* to the volume's node, which runs restic. The backups are stored in a restic repository,
//! which is configured by the volume's StorageClass (`class`).
//!
//! Two annotations on the PersistentVolume hold the results. The [`Record`] has the progress of one
//! operation, and `Record::write` updates it together with the volume. The [`Status`] describes the
//! backups, and `Status::record` stores it on the volume:
//!
//! - A backup is *checked* once a node has confirmed that all its data is in the repository.
//! - The last backup is *in doubt* if an operation has failed since that check.
//! - *Damage* is a reason why the backups cannot be restored.

use caravel_api::{ObjectMetaExt as _, time};
use caravel_backup::job::{Backup, MAX_LISTED, Outcome, Work};
use caravel_backup::operation::{OPERATION, Operation, Phase, Request};
use caravel_backup::status::{Failure, LastBackup, Read, Status};
use caravel_backup::{LAST_BACKUP, LAST_PAUSE, last_backup, mib};
use caravel_controllers::storage::binding::annotate;
use caravel_controllers::storage::indexes::claim_name;
use k8s_openapi::api::core::v1::PersistentVolume;

use super::error::StepError;
use super::jobs::Jobs;
use super::record::{Record, shortened};
use super::turns::Turns;
use super::{repository, rotation};

/// The maximum bytes of a backup's ID and its volume's name together. A node supplies both, and
/// they are stored in annotations, so they must be limited.
const MAX_NAME_BYTES: usize = 64;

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
    let turn = turns.wait(record, &claim, node).await;
    let (repository, class) = repository::of(&record.cluster(), volume)?;
    let started = time::now();
    let status = Status::of(volume);
    let has_repository_changed = status.other_repository(&class.policy.repository).is_some();
    // The part of the repository that this backup also reads back, to check it.
    let read_data = rotation::next(&status, &class.policy, started);
    let work = Work::Backup {
        repository,
        retention: class.policy.retention,
        max_pause: class.policy.max_pause,
        has_backups: last_backup(volume).is_some() && !has_repository_changed,
        read_data,
        saves_all_files: status.damage.is_some(),
    };
    let (backup, is_new, is_checked, warning) =
        match Jobs::new(record, volume).run(node, work).await? {
            Outcome::Saved {
                backup,
                warning,
                checked: true,
            } => (backup, true, true, warning),
            // A node of release 0.5.0 does not check backups. Its only warning is the reason why
            // old backups were not removed.
            Outcome::Saved {
                backup, warning, ..
            } => {
                let warning = warning.map(|why| format!("Old backups were not removed: {why}"));
                (backup, true, false, warning)
            }
            // In both of these cases the volume is unchanged since `backup`. `Current` means that
            // the node has also checked that backup.
            Outcome::Current { backup, warning } => (backup, false, true, warning),
            Outcome::Unchanged(backup) => (backup, false, false, None),
            _ => return Err(StepError::Protocol),
        };
    if backup.id.len() > MAX_NAME_BYTES {
        return Err(StepError::Protocol);
    }
    let (result, pause) = if is_new {
        (
            format!("saved backup {} of {}", backup.id, mib(backup.bytes)),
            backup.pause_ms,
        )
    } else {
        (format!("nothing has changed since backup {}", backup.id), 0)
    };
    let exceeded = turn.exceeded_budget.as_ref().filter(|_| pause > 0);
    let exceeded = exceeded.map(|budget| {
        format!("The pods were paused although the PodDisruptionBudget {budget} did not allow it.")
    });
    let warnings = Vec::from_iter(exceeded.into_iter().chain(warning)).join("\n");
    let message = format!("{result}; pods were paused for {pause} ms\n{warnings}");
    let last = LastBackup {
        id: backup.id,
        time: started,
        repository: class.policy.repository,
        password_digest: class.password_digest,
        checked: is_checked.then_some(started),
    };
    let read = read_data.filter(|_| is_checked).map(|subset| Read {
        time: started,
        subset,
    });
    record
        .write(message.trim_end(), |volume, operation| {
            operation.phase = Phase::Succeeded;
            annotate(&mut volume.metadata, LAST_PAUSE, &pause.to_string());
            let mut status = set_last_backup(volume, &last);
            status.failure = None;
            status.warning = (!warnings.is_empty()).then(|| shortened(&warnings).to_owned());
            status.read = read.or(status.read);
            if read.is_some_and(|read| read.subset == rotation::ALL) {
                status.damage = None;
            }
            status.record(volume);
        })
        .await
}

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
    // `time` is set if the verified backup should be recorded as the volume's last backup. That is
    // the case if the status already names this backup. It is also the case for the repository's
    // newest backup, if that was made from this volume: the backup in the status may have been
    // lost, or release 0.5.0 may have recorded none.
    let time = match Status::of(volume).last {
        Some(last) if last.id == backup.id => Some(last.time),
        _ if !is_newest || backup.volume != volume.metadata.name() => None,
        _ if was_compared => Some(started),
        _ => Some(time::seconds(backup.time).min(started)),
    };
    let last = time.map(|time| LastBackup {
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
                status.record(volume);
            }
        })
        .await
}

/// Annotates the volume with the time of its last backup. Returns the updated status, which the
/// caller must store.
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

/// Updates the status after a failed operation, if the failure suggests that the last backup may
/// not be restorable.
pub(super) fn record_failure(volume: &mut PersistentVolume, request: &Request, error: &StepError) {
    let message = shortened(&error.to_string()).to_owned();
    let mut status = Status::of(volume);
    let is_last = |id: &str| {
        status
            .last
            .as_ref()
            .is_some_and(|last| id.starts_with(&last.id))
    };
    // `StepError::Job` means that the job reached the node and failed there.
    let casts_doubt = match request {
        Request::Backup | Request::Verify { backup: None } => true,
        Request::Restore { backup } => is_last(backup) && matches!(error, StepError::Job(..)),
        Request::List => status.last.is_some() && matches!(error, StepError::Job(..)),
        _ => false,
    };
    if matches!(error, StepError::Damaged(..)) {
        status.damage = Some(message.clone());
    } else if !casts_doubt {
        return;
    }
    if *request == Request::Backup {
        let since = status
            .failure
            .map_or_else(time::now, |failure| failure.since);
        status.failure = Some(Failure { since, message });
    }
    status.is_in_doubt = true;
    status.record(volume);
}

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
    for backup in &mut backups {
        // Drop these fields to keep the annotation small.
        backup.capacity = None;
        backup.class = None;
        backup.access_modes.clear();
    }
    // The last backup is lost if a complete listing has neither that backup nor a newer backup of
    // this volume.
    let lost = Status::of(volume).last.filter(|last| {
        let is_same_or_newer = |backup: &Backup| {
            backup.id == last.id || (backup.volume == record.volume && backup.time >= last.time)
        };
        last.repository == class.policy.repository
            && backups.len() < MAX_LISTED
            && !backups.iter().any(is_same_or_newer)
    });
    record
        .write("", |volume, operation| {
            operation.phase = Phase::Succeeded;
            operation.backups.clone_from(&backups);
            // Report no loss while another operation runs. A concurrent backup may have saved a
            // newer backup, and removed the backup that the status names.
            let is_idle = Operation::of(volume, OPERATION).is_none_or(|other| !other.is_active());
            let mut status = Status::of(volume);
            if let Some(last) = lost.as_ref().filter(|_| is_idle && status.last == lost) {
                status.damage = Some(format!(
                    "node {node} did not find backup {} in the repository",
                    last.id
                ));
                status.is_in_doubt = true;
                status.record(volume);
            }
        })
        .await
}

fn fits_in_record(backups: &[Backup]) -> bool {
    backups.len() <= MAX_LISTED
        && backups
            .iter()
            .all(|backup| backup.id.len() + backup.volume.len() <= MAX_NAME_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_is_limited_in_entries_and_in_bytes_of_names() {
        // `id` and `volume` are the lengths of those names.
        for (count, id, volume, expected) in [
            (MAX_LISTED, 8, 56, true),
            (MAX_LISTED + 1, 8, 56, false),
            (1, 8, 57, false),
            (1, 9, 56, false),
        ] {
            let backup = Backup {
                id: "1".repeat(id),
                volume: "v".repeat(volume),
                time: time::now(),
                bytes: 0,
                pause_ms: 0,
                capacity: None,
                class: None,
                access_modes: Vec::new(),
            };
            let backups = vec![backup; count];
            assert_eq!(fits_in_record(&backups), expected, "{count} {id} {volume}");
        }
    }
}
