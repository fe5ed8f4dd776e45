//! The backup settings of a StorageClass. They are annotations, because a class's `parameters` are
//! immutable.

use caravel_api::duration::parse_setting;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use caravel_api::storage::{LOCAL_PATH, annotation, is_node_path};
use jiff::SignedDuration;
use k8s_openapi::api::storage::v1::StorageClass;

use crate::retention::Retention;

pub const REPOSITORY: &str = "caravel.io/backup-repository";
pub const SECRET: &str = "caravel.io/backup-secret";
const INTERVAL: &str = "caravel.io/backup-interval";
const KEEP: &str = "caravel.io/backup-keep";
const KEEP_DAILY: &str = "caravel.io/backup-keep-daily";
const MAX_PAUSE: &str = "caravel.io/backup-max-pause";
const READ_PERIOD: &str = "caravel.io/backup-read-period";
/// The annotations that [`Policy::of`] reads.
pub const SETTINGS: [&str; 7] = [
    REPOSITORY,
    SECRET,
    INTERVAL,
    KEEP,
    KEEP_DAILY,
    MAX_PAUSE,
    READ_PERIOD,
];
/// The annotations that each backup records, so that a recovery can set them again.
pub const RECORDED_SETTINGS: [&str; 5] = [INTERVAL, KEEP, KEEP_DAILY, MAX_PAUSE, READ_PERIOD];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// A directory or `s3:URL`, without a trailing slash. Each claim has its own repository below
    /// it.
    pub repository: String,
    /// The name of the Secret in `kube-system` with the repository's password and credentials.
    pub secret: String,
    /// The time between backups. Zero if backups are made only on request.
    pub interval: Duration,
    pub retention: Retention,
    /// The longest time for which a volume's pods may be frozen to get a consistent backup.
    pub max_pause: Duration,
    /// Each backup also reads and verifies a part of the repository's data, so that all the data is
    /// verified once in this period. Zero disables the verification.
    pub read_period: Duration,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the StorageClass's annotation {0} must be {1}")]
pub struct PolicyError(&'static str, &'static str);

impl Policy {
    /// Returns `None` for a class without backups.
    ///
    /// # Errors
    /// An annotation is missing or invalid.
    pub fn of(class: &StorageClass) -> Result<Option<Self>, PolicyError> {
        let text = |name: &str| annotation(&class.metadata, name);
        if class.provisioner != LOCAL_PATH {
            return Ok(None);
        }
        let Some(repository) = text(REPOSITORY) else {
            return Ok(None);
        };
        let repository = repository.trim_end_matches('/');
        if !is_node_path(repository) && !is_bucket(repository) {
            return Err(PolicyError(
                REPOSITORY,
                "an absolute path or s3:https://HOST/BUCKET",
            ));
        }
        let count = |name: &str, default: &str, allowed: RangeInclusive<usize>| {
            let number = text(name).unwrap_or(default).parse::<usize>().ok();
            number.filter(|number| allowed.contains(number))
        };
        let secret =
            text(SECRET).ok_or(PolicyError(SECRET, "the name of a Secret in kube-system"))?;
        Ok(Some(Self {
            repository: repository.to_owned(),
            secret: secret.to_owned(),
            interval: parse_setting(text(INTERVAL).unwrap_or("24h")).ok_or(PolicyError(
                INTERVAL,
                "a duration such as 30m, 6h or 7d, or 0",
            ))?,
            retention: Retention {
                last: count(KEEP, "7", 1..=400).ok_or(PolicyError(KEEP, "from 1 to 400"))?,
                daily: count(KEEP_DAILY, "0", 0..=400)
                    .ok_or(PolicyError(KEEP_DAILY, "from 0 to 400"))?,
            },
            max_pause: parse_setting(text(MAX_PAUSE).unwrap_or("30s"))
                .filter(|pause| !pause.is_zero() && pause.as_secs() <= 3600)
                .ok_or(PolicyError(
                    MAX_PAUSE,
                    "a duration such as 30s, and at most 1h",
                ))?,
            read_period: parse_setting(text(READ_PERIOD).unwrap_or("30d"))
                .ok_or(PolicyError(READ_PERIOD, "a duration such as 7d, or 0"))?,
        }))
    }

    /// The values of [`RECORDED_SETTINGS`] that give this policy. None of them has a comma.
    pub fn recorded_settings(&self) -> BTreeMap<String, String> {
        let text = |duration: Duration| {
            let signed = SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX);
            format!("{signed:#}").replace(' ', "")
        };
        let settings = [
            (INTERVAL, text(self.interval)),
            (KEEP, self.retention.last.to_string()),
            (KEEP_DAILY, self.retention.daily.to_string()),
            (MAX_PAUSE, text(self.max_pause)),
            (READ_PERIOD, text(self.read_period)),
        ];
        BTreeMap::from(settings.map(|(name, value)| (name.to_owned(), value)))
    }
}

fn is_bucket(location: &str) -> bool {
    let mut schemes = ["s3:https://", "s3:http://"].into_iter();
    schemes
        .find_map(|scheme| location.strip_prefix(scheme)?.split_once('/'))
        .is_some_and(|(host, _)| !host.is_empty() && !location.contains(['?', '#', '@']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recorded_settings_give_the_same_policy() {
        let class = serde_json::json!({"provisioner": LOCAL_PATH, "metadata": {"annotations": {REPOSITORY: "/b", SECRET: "s",
            INTERVAL: "1 hour, 30 minutes", KEEP: "30", KEEP_DAILY: "9", MAX_PAUSE: "1500ms", READ_PERIOD: "0"}}});
        let mut class: StorageClass = serde_json::from_value(class).unwrap();
        let policy = Policy::of(&class).unwrap().unwrap();
        let settings = policy.recorded_settings();
        assert_eq!(settings[INTERVAL], "1h30m");
        assert!(
            RECORDED_SETTINGS
                .iter()
                .all(|name| settings.contains_key(*name))
        );
        class
            .metadata
            .annotations
            .as_mut()
            .unwrap()
            .extend(settings);
        assert_eq!(Policy::of(&class), Ok(Some(policy)));
    }

    #[test]
    fn the_error_names_the_invalid_annotation() {
        for (name, value, is_valid) in [
            (REPOSITORY, "/mnt/my backups/", true),
            (REPOSITORY, "s3:https://s3.example/bucket/folder", true),
            (REPOSITORY, "s3:https://s3.example/", false),
            (REPOSITORY, "s3:https://s3.example/bucket#", false),
            (REPOSITORY, "sftp:host:/path", false),
            (REPOSITORY, "/mnt/../etc", false),
            (INTERVAL, "0", true),
            (INTERVAL, "1d12h", true),
            (INTERVAL, "-1h", false),
            (INTERVAL, "daily", false),
            (KEEP, "0", false),
            (KEEP_DAILY, "401", false),
            (MAX_PAUSE, "500ms", true),
            (MAX_PAUSE, "2h", false),
            (READ_PERIOD, "0", true),
            (READ_PERIOD, "weekly", false),
        ] {
            let mut class = serde_json::json!({"provisioner": LOCAL_PATH, "metadata": {"annotations": {REPOSITORY: "/b", SECRET: "s"}}});
            class["metadata"]["annotations"][name] = value.into();
            let policy = Policy::of(&serde_json::from_value(class).unwrap());
            let expected = if is_valid { Ok(true) } else { Err(name) };
            assert_eq!(
                policy
                    .map(|policy| policy.is_some())
                    .map_err(|error| error.0),
                expected,
                "{value}"
            );
        }
    }
}
