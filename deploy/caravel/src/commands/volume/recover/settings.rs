//! Decides which backup settings `caravel volume recover` gives a StorageClass when it points the
//! class to a repository. Each backup records the settings that its class had. Does no I/O.

use caravel_backup::Policy;
use caravel_backup::job::Backup;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;
use std::collections::BTreeMap;

/// Returns the annotations to add to `class`, which replaces the lost cluster's class `lost_class`.
/// They are the recorded settings that differ from `defaults`, and that `class` does not set.
///
/// `newest` has the newest backup of each claim. The most recent of them counts, because a claim
/// may have been unchanged or deleted since before the settings last changed.
pub(super) fn missing(
    class: &StorageClass,
    lost_class: Option<&str>,
    newest: &[Backup],
    defaults: &Policy,
    now: Timestamp,
) -> BTreeMap<String, String> {
    let latest = newest
        .iter()
        .filter(|backup| backup.class.as_deref() == lost_class && !backup.settings.is_empty())
        .max_by_key(|backup| (backup.time <= now, backup.time));
    let mut settings = latest
        .map(|backup| backup.settings.clone())
        .unwrap_or_default();
    let defaults = defaults.recorded_settings();
    let own = class.metadata.annotations.clone().unwrap_or_default();
    settings.retain(|name, value| !own.contains_key(name) && defaults.get(name) != Some(&*value));
    settings
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::storage::LOCAL_PATH;
    use caravel_backup::{REPOSITORY, SECRET};
    use serde_json::json;

    const KEEP: &str = "caravel.io/backup-keep";

    #[test]
    fn a_class_gets_the_latest_settings_of_the_lost_class_unless_it_has_its_own() {
        let plain = json!({"provisioner": LOCAL_PATH, "metadata": {"annotations": {REPOSITORY: "/b", SECRET: "s"}}});
        let plain: StorageClass = serde_json::from_value(plain).unwrap();
        let defaults = Policy::of(&plain).unwrap().unwrap();
        let configured =
            json!({"provisioner": LOCAL_PATH, "metadata": {"annotations": {KEEP: "3"}}});
        let configured: StorageClass = serde_json::from_value(configured).unwrap();
        let newest: [Backup; 4] = [("a", 2020, "10"), ("a", 2026, "30"), ("a", 2099, "1"), ("b", 2026, "7")].map(|(class, year, keep)| {
            let time = format!("{year}-01-01T00:00:00Z");
            let backup = json!({"id": "1", "volume": "v", "time": time, "bytes": 0, "pauseMs": 0, "class": class, "settings": {KEEP: keep}});
            serde_json::from_value(backup).unwrap()
        });
        let now: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();
        for (class, lost_class, expected) in [
            (&plain, "a", Some("30")),
            (&configured, "a", None),
            (&plain, "b", None),
            (&plain, "c", None),
        ] {
            let settings = missing(class, Some(lost_class), &newest, &defaults, now);
            assert_eq!(
                settings.get(KEEP).map(String::as_str),
                expected,
                "{lost_class}"
            );
        }
    }
}
