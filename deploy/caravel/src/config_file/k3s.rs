//! Translates k3s's settings to Caravel's, by the table in `docs/reference/k3s.md`.
//!
//! No setting is dropped silently. A setting that has no effect in Caravel produces a *notice*,
//! which the daemon logs. A setting that Caravel cannot honour produces a *mistake*, an error that
//! keeps the daemon from starting. A `place` says where a setting was written, such as a file and
//! line.

mod fate;
mod sources;
mod table;
#[cfg(test)]
mod tests;

pub use fate::{Outcome, is_k3s_only, translate_key};
pub(super) use sources::take_flags;
pub use sources::variables;

use super::Setting;
use serde_json::Value;
use table::{Fate, TOP_LEVEL_SCOPE};

/// The names of k3s's keys.
pub(super) fn keys() -> impl Iterator<Item = &'static str> {
    let patterns = table::rows(TOP_LEVEL_SCOPE).flat_map(|row| &row.patterns);
    patterns.filter_map(|pattern| pattern.split('=').next())
}

#[derive(Default)]
pub(super) struct Translated {
    pub settings: Vec<Setting>,
    /// Each notice is a message and its remedy.
    pub notices: Vec<(String, String)>,
    pub mistakes: Vec<String>,
}

/// Replaces the keys that only k3s has with Caravel's settings. A node skips the keys that are for
/// servers, just as it skips Caravel's server keys.
pub(super) fn translate(settings: Vec<Setting>, is_node: bool) -> Translated {
    let is_on = |key: &str| {
        let setting = settings.iter().rfind(|setting| setting.key == key);
        setting.and_then(|setting| caravel_yaml::boolean(setting.value.as_str()?)) == Some(true)
    };
    let (has_s3, is_s3_over_http) = (is_on("etcd-s3"), is_on("etcd-s3-insecure"));
    let mut translated = Translated::default();
    for mut setting in settings {
        // The key's row in the table, if k3s has this key.
        let row = table::row_for_name(TOP_LEVEL_SCOPE, &setting.key);
        if !is_k3s_only(&setting.key) {
            // Configuration templates, such as Ansible's, write an unset variable as an empty
            // string.
            if row.is_some() && setting.value == "" {
                setting.value = Value::Null;
            }
            let unneeded = if setting.key == "disable" && !is_node {
                remove_unneeded(&mut setting.value)
            } else {
                Vec::new()
            };
            translated.add(unneeded, &setting.place);
            translated.settings.push(setting);
            continue;
        }
        if is_node && row.is_some_and(|row| row.is_for_servers) {
            continue;
        }
        if setting.key == "etcd-s3-endpoint"
            && is_s3_over_http
            && let Value::String(host) = &mut setting.value
            && !host.contains("://")
        {
            host.insert_str(0, "http://");
        }
        let mut outcomes = translate_key(&setting.key, &setting.value);
        if setting.key.starts_with("etcd-s3-") && !has_s3 && !outcomes.is_empty() {
            outcomes = vec![Outcome::Harmless {
                subject: setting.key,
                reason: "`etcd-s3` is not true".to_owned(),
            }];
        }
        translated.add(outcomes, &setting.place);
    }
    translated
}

/// Whether this key's command-line flag adds to the list in the configuration file, instead of
/// replacing that list. `Fate::Entries` marks a k3s key whose entries are translated one by one.
pub(super) fn accumulates(key: &str) -> bool {
    key == "disable"
        || table::row_for_name(TOP_LEVEL_SCOPE, key).is_some_and(|row| row.fate == Fate::Entries)
}

/// Removes from the value of `disable` the k3s components that Caravel does not have, and returns a
/// notice for each.
fn remove_unneeded(value: &mut Value) -> Vec<Outcome> {
    match value {
        Value::Array(items) => items.iter_mut().flat_map(remove_unneeded).collect(),
        Value::String(list) => {
            let outcomes: Vec<Outcome> = list.split(',').flat_map(sources::unneeded).collect();
            if !outcomes.is_empty() {
                let is_kept = |item: &&str| sources::unneeded(item).is_empty();
                let kept = Vec::from_iter(list.split(',').filter(is_kept)).join(",");
                *value = if kept.is_empty() {
                    Value::Null
                } else {
                    kept.into()
                };
            }
            outcomes
        }
        _ => Vec::new(),
    }
}

impl Translated {
    fn add(&mut self, outcomes: Vec<Outcome>, place: &str) {
        for outcome in outcomes {
            match outcome {
                Outcome::Set { key, value } => self.settings.push(Setting {
                    is_from_k3s: true,
                    ..Setting::new(&key, value.into(), place)
                }),
                Outcome::Harmless { subject, reason } => self.notices.push((
                    format!("{place}: k3s's {subject} has no effect"),
                    format!("you can remove it, because {reason}"),
                )),
                Outcome::Refused { subject, remedy } => {
                    let mistake = format!("{place}: k3s's {subject} is not supported: {remedy}");
                    self.mistakes.push(mistake);
                }
            }
        }
    }
}
