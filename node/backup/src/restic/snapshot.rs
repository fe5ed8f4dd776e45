//! restic's snapshots and their tags. A snapshot begins as a *draft*. It becomes a *backup*, with
//! the tag `consistent`, once it is known to capture the volume at a single instant. A backup's
//! *fingerprint* is a hash of the metadata of the volume's files at that instant.
//!
//! A node's clock may be wrong, so a snapshot's time never decides alone which backup is the newest.
//! Each backup has a *sequence number* that places it after all earlier snapshots.

use std::cmp::Reverse;

use caravel_backup::job::{Backup, Volume, position};
use caravel_backup::{RECORDED_SETTINGS, Retention};
use jiff::Timestamp;
use serde::Deserialize;

pub(crate) const DRAFT: &str = "draft";

/// An entry of `restic snapshots --json`.
#[derive(Deserialize)]
pub struct Snapshot {
    #[serde(default)]
    id: String,
    pub short_id: String,
    time: Timestamp,
    /// The name of the PersistentVolume, which is passed to restic as the host name.
    #[serde(default)]
    pub hostname: String,
    #[serde(default)]
    tags: Vec<String>,
}

/// Parses a line of `restic snapshots --json`, and returns the snapshots, newest first. The line
/// `null` counts as an empty list.
pub fn parse(line: &[u8]) -> Option<Vec<Snapshot>> {
    let snapshots: Option<Vec<Snapshot>> = serde_json::from_slice(line).ok()?;
    let mut snapshots = snapshots.unwrap_or_default();
    snapshots.sort_by_key(|snapshot| Reverse(snapshot.position()));
    Some(snapshots)
}

/// The sequence number of a backup that follows all of `snapshots`.
pub(crate) fn next_sequence(snapshots: &[Snapshot]) -> i64 {
    let highest = snapshots.iter().map(Snapshot::position).max();
    highest.unwrap_or(0).saturating_add(1)
}

/// The tags that make a snapshot a backup, separated by commas. `pause_ms` is how long the volume's
/// pods were paused for the backup.
pub(crate) fn tags(
    volume: &Volume,
    pause_ms: u128,
    bytes: u64,
    fingerprint: &str,
    sequence: i64,
) -> String {
    let capacity = volume.capacity;
    let mut tags = format!(
        "consistent,pause-ms={pause_ms},bytes={bytes},fingerprint={fingerprint},capacity={capacity}"
    );
    if let Some(class) = &volume.class {
        tags += &format!(",class={class}");
    }
    if !volume.access_modes.is_empty() {
        tags += &format!(",access={}", volume.access_modes.join("+"));
    }
    for (name, value) in &volume.settings {
        tags += &format!(",{name}={value}");
    }
    tags += &format!(",sequence={sequence}");
    tags
}

impl Snapshot {
    fn tag(&self, prefix: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(prefix))
    }

    fn sequence(&self) -> Option<i64> {
        self.tag("sequence=")?.parse().ok()
    }

    fn position(&self) -> i64 {
        position(self.time, self.sequence())
    }

    pub fn fingerprint(&self) -> Option<&str> {
        self.tag("fingerprint=")
    }

    /// Returns the snapshot as a backup, or `None` if it lacks a backup's tags.
    pub fn backup(&self) -> Option<Backup> {
        let is_consistent = self.tag("consistent").is_some();
        if !is_consistent {
            return None;
        }
        let access_modes = self.tag("access=").unwrap_or_default();
        let settings = RECORDED_SETTINGS.into_iter().filter_map(|name| {
            let value = self.tag(&format!("{name}="))?;
            Some((name.to_owned(), format!("{value:.64}")))
        });
        Some(Backup {
            id: self.short_id.clone(),
            volume: format!("{:.40}", self.hostname),
            time: self.time,
            sequence: self.sequence(),
            bytes: self.tag("bytes=")?.parse().ok()?,
            pause_ms: self.tag("pause-ms=")?.parse().ok()?,
            capacity: self.tag("capacity=").and_then(|bytes| bytes.parse().ok()),
            class: self.tag("class=").map(str::to_owned),
            access_modes: Vec::from_iter(access_modes.split_terminator('+').map(str::to_owned)),
            settings: settings.collect(),
        })
    }
}

/// The backup with this ID, which may be short or full.
pub(crate) fn find<'a>(snapshots: &'a [Snapshot], id: &str) -> Option<&'a Snapshot> {
    backups(snapshots).find(|snapshot| {
        let extends_short_id = id.starts_with(&snapshot.short_id) && snapshot.id.starts_with(id);
        snapshot.short_id == id || extends_short_id
    })
}

/// The volume's newest backup. `snapshots` must be sorted newest first.
pub(crate) fn newest<'a>(snapshots: &'a [Snapshot], volume: &str) -> Option<&'a Snapshot> {
    backups(snapshots).find(|snapshot| snapshot.hostname == volume)
}

/// Returns the repository's newest backup, if it has this fingerprint. No other backup can stand
/// for the volume's current content, because a recovery would not choose it.
pub(crate) fn current(snapshots: &[Snapshot], fingerprint: &str) -> Option<Backup> {
    backups(snapshots)
        .next()
        .filter(|snapshot| snapshot.fingerprint() == Some(fingerprint))?
        .backup()
}

/// Finds the newest backup with this fingerprint that is not in `except`.
pub(crate) fn with_fingerprint(
    snapshots: &[Snapshot],
    fingerprint: &str,
    except: &[Snapshot],
) -> Option<Backup> {
    backups(snapshots)
        .filter(|snapshot| snapshot.fingerprint() == Some(fingerprint))
        .find(|snapshot| find(except, &snapshot.short_id).is_none())?
        .backup()
}

fn backups(snapshots: &[Snapshot]) -> impl Iterator<Item = &Snapshot> {
    snapshots
        .iter()
        .filter(|snapshot| snapshot.backup().is_some())
}

/// Selects the snapshots to remove. `snapshots` must be sorted newest first.
///
/// Only the snapshots of the PersistentVolume `volume` are selected. If a claim is deleted and
/// created again, its new, empty volume shares the repository, and the new backups must not
/// displace the old volume's backups. A draft is kept while it is the newest snapshot, so that the
/// next backup need not upload the draft's data again.
pub(crate) fn expired<'a>(
    snapshots: &'a [Snapshot],
    volume: &str,
    retention: Retention,
) -> Vec<&'a Snapshot> {
    let own = snapshots
        .iter()
        .filter(|snapshot| snapshot.hostname == volume);
    let drafts = own
        .clone()
        .skip(1)
        .filter(|snapshot| snapshot.tags == [DRAFT]);
    let backups = own.filter(|snapshot| snapshot.backup().is_some());
    let kept = retention.keeps(backups.clone().map(|snapshot| snapshot.time));
    let old = backups
        .zip(kept)
        .filter_map(|(snapshot, keep)| (!keep).then_some(snapshot));
    drafts.chain(old).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    // These are the values in the fixtures' tags.
    const PAUSE_MS: u128 = 812;
    const BYTES: u64 = 4096;
    const FINGERPRINT: &str = "ab";

    /// Makes one backup for each `(year, is_numbered)`, and lists them. A backup's ID and its
    /// fingerprint are its index.
    fn repository(history: &[(u32, bool)]) -> Vec<Snapshot> {
        let mut stored = Vec::new();
        let mut snapshots = Vec::new();
        for (index, (year, is_numbered)) in history.iter().enumerate() {
            let id = index.to_string();
            let text = tags(&Volume::default(), 0, 0, &id, next_sequence(&snapshots));
            let mut list = Vec::from_iter(text.split(','));
            list.retain(|tag| *is_numbered || !tag.starts_with("sequence="));
            let time = format!("{year}-01-01T00:00:00Z");
            stored.push(
                serde_json::json!({"short_id": id, "hostname": "v", "time": time, "tags": list}),
            );
            snapshots = parse(&serde_json::to_vec(&stored).unwrap()).unwrap();
        }
        snapshots
    }

    #[test]
    fn the_backup_that_was_made_last_is_the_newest_whatever_its_time() {
        for history in [
            [(2027, true), (2099, true), (2028, true)],
            [(2099, true), (2028, true), (2027, true)],
            [(2027, true), (2028, true), (1971, true)],
            [(2027, true), (2027, true), (2027, true)],
            [(2027, false), (2099, false), (2028, true)],
            [(2027, false), (2028, true), (2029, false)],
        ] {
            let snapshots = repository(&history);
            let ids = Vec::from_iter(snapshots.iter().map(|snapshot| &snapshot.short_id));
            assert_eq!(ids, ["2", "1", "0"], "{history:?}");
            assert_eq!(newest(&snapshots, "v").unwrap().short_id, "2");
            let expired = expired(&snapshots, "v", Retention { last: 1, daily: 0 });
            let ids = Vec::from_iter(expired.iter().map(|snapshot| &snapshot.short_id));
            assert_eq!(ids, ["1", "0"], "{history:?}");
        }
    }

    #[test]
    fn an_unchanged_volume_is_saved_again_if_its_backup_is_not_the_newest() {
        let misordered = repository(&[(2099, false), (2027, false)]);
        assert_eq!(current(&misordered, "1"), None);
        let ordered = repository(&[(2099, true), (2027, true)]);
        assert_eq!(current(&ordered, "1").unwrap().id, "1");
    }

    #[test]
    fn a_backup_records_the_settings_of_its_class() {
        let stored =
            include_bytes!("../../../../tests/upgrade/volume-backups/snapshots-with-settings.json");
        let snapshots = parse(stored).unwrap();
        let volume = Volume {
            settings: snapshots[0].backup().unwrap().settings,
            ..Volume::default()
        };
        assert_eq!(volume.settings["caravel.io/backup-keep"], "30");
        assert_eq!(snapshots[0].tags.join(","), tags(&volume, 0, 0, "ab", 1));
    }

    #[test]
    fn stored_sequence_numbers_keep_their_order() {
        let stored =
            include_bytes!("../../../../tests/upgrade/volume-backups/snapshots-with-sequence.json");
        let snapshots = parse(stored).unwrap();
        let ids = Vec::from_iter(snapshots.iter().map(|snapshot| &snapshot.short_id));
        assert_eq!(ids, ["00000002", "00000001"]);
    }

    #[test]
    fn only_the_volumes_old_backups_and_drafts_expire() {
        // The fixture holds snapshots as an earlier release wrote them.
        let stored = include_str!("../../../../tests/upgrade/volume-backups/snapshots.json");
        let snapshots: Vec<Snapshot> = serde_json::from_str(stored).unwrap();
        let retention = Retention { last: 1, daily: 0 };
        let expired = expired(&snapshots, "pvc-1", retention);
        assert_eq!(
            Vec::from_iter(expired.iter().map(|snapshot| &snapshot.short_id)),
            ["00000006", "00000004", "00000003"]
        );
        assert_eq!(snapshots.iter().filter_map(Snapshot::backup).count(), 3);
        let new_tags = tags(&Volume::default(), PAUSE_MS, BYTES, FINGERPRINT, 1);
        assert!(new_tags.starts_with(&snapshots[2].tags.join(",")));
    }

    #[test]
    fn a_backup_records_its_claims_spec_and_is_found_by_its_short_or_full_id() {
        let stored =
            include_str!("../../../../tests/upgrade/volume-backups/snapshots-with-claim.json");
        let snapshots: Vec<Snapshot> = serde_json::from_str(stored).unwrap();
        let backup = snapshots[0].backup().unwrap();
        let volume = Volume {
            capacity: backup.capacity.unwrap(),
            class: backup.class,
            access_modes: backup.access_modes,
            ..Volume::default()
        };
        assert_eq!(volume.access_modes, ["ReadWriteOnce", "ReadOnlyMany"]);
        assert_eq!(
            snapshots[0].tags.join(",") + ",sequence=1",
            tags(&volume, PAUSE_MS, BYTES, FINGERPRINT, 1)
        );
        let full = snapshots[0].id.as_str();
        for (id, is_found) in [
            (full, true),
            (&full[..8], true),
            (&full[..12], true),
            (&full[..7], false),
            ("", false),
            ("cb5110a0ff", false),
        ] {
            assert_eq!(find(&snapshots, id).is_some(), is_found, "{id}");
        }
    }
}
