//! Formats the tables of `caravel volume list`. The column PAUSED shows how long a volume's pods
//! were frozen for a backup.

use super::claim::node_of;
use caravel_api::storage::{annotation, volume_class};
use caravel_api::time;
use caravel_backup::job::Backup;
use caravel_backup::operation::{OPERATION, Operation, Phase};
use caravel_backup::{LAST_PAUSE, last_backup, mib};
use caravel_controllers::storage::indexes::claim_name;
use k8s_openapi::api::core::v1::PersistentVolume;

/// A longer cell is printed in full, but does not widen its column further.
const MAX_COLUMN_WIDTH: usize = 255;

pub(super) fn volumes(volumes: &[PersistentVolume], namespace: Option<&str>) -> String {
    let row = |volume: &PersistentVolume| {
        let claim = claim_name(volume)
            .filter(|claim| namespace.is_none_or(|only| claim.namespace == only))?;
        let operation = Operation::of(volume, OPERATION).map(|operation| {
            let name = operation.request.name();
            match operation.phase {
                Phase::Succeeded => format!("{name} succeeded"),
                Phase::Failed => format!("{name} failed: {}", operation.message),
                _ => format!("{name}: {}", operation.message),
            }
        });
        Some([
            claim.namespace,
            claim.name,
            node_of(volume)?.to_owned(),
            volume_class(volume).to_owned(),
            last_backup(volume).map_or("never".to_owned(), |last| {
                format!("{} ago", time::since(last, time::now()))
            }),
            annotation(&volume.metadata, LAST_PAUSE)
                .map_or("-".to_owned(), |pause| format!("{pause} ms")),
            operation.as_deref().unwrap_or("-").replace('\n', " "),
        ])
    };
    let mut rows = Vec::from_iter(volumes.iter().filter_map(row));
    rows.sort();
    aligned(
        [
            "NAMESPACE",
            "CLAIM",
            "NODE",
            "CLASS",
            "LAST BACKUP",
            "PAUSED",
            "OPERATION",
        ],
        rows,
    )
}

pub(super) fn backups(backups: &[Backup]) -> String {
    let row = |backup: &Backup| {
        [
            backup.id.clone(),
            time::rfc3339(backup.time),
            age(backup),
            mib(backup.bytes),
            format!("{} ms", backup.pause_ms),
            backup.volume.clone(),
        ]
    };
    aligned(
        ["ID", "TIME", "AGE", "SIZE", "PAUSED", "VOLUME"],
        backups.iter().map(row).collect(),
    )
}

/// The age of a backup that is dated in the future is unknown.
pub(super) fn age(backup: &Backup) -> String {
    let now = time::now();
    if time::seconds(backup.time) > time::after(now, 1) {
        return "<unknown>".to_owned();
    }
    time::since(backup.time, now)
}

pub(super) fn aligned<const N: usize>(header: [&str; N], mut rows: Vec<[String; N]>) -> String {
    rows.insert(0, header.map(str::to_owned));
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter()
            .map(|row| row[column].len().min(MAX_COLUMN_WIDTH))
            .max()
            .unwrap_or(0)
    });
    let line = |row: &[String; N]| {
        let cells = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}   "));
        String::from_iter(cells).trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}
