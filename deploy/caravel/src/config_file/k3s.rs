//! Translates k3s's settings to Caravel's, by the table in `docs/reference/k3s.md`.
//!
//! No setting is dropped silently. The daemon logs each one that has no effect in Caravel, and does
//! not start with one that Caravel cannot honour.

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
    // A row of the table matches patterns of the form `KEY` or `KEY=VALUE`.
    let patterns = table::rows(TOP_LEVEL_SCOPE).flat_map(|row| &row.patterns);
    patterns.filter_map(|pattern| pattern.split('=').next())
}

#[derive(Default)]
pub(super) struct Translated {
    pub settings: Vec<Setting>,
    /// A message and a remedy for each setting that has no effect.
    pub notices: Vec<(String, String)>,
    /// An error message for each setting that Caravel cannot honour.
    pub errors: Vec<String>,
}

/// The two settings that change the meaning of the other `etcd-s3-*` keys.
#[derive(Clone, Copy)]
struct S3Switches {
    is_enabled: bool,
    is_over_http: bool,
}

/// Replaces the keys that only k3s has with Caravel's settings, and keeps all other keys. A node
/// skips k3s's keys for servers, just as it skips Caravel's.
pub(super) fn translate(settings: Vec<Setting>, is_node: bool) -> Translated {
    let s3 = S3Switches {
        is_enabled: is_true(&settings, "etcd-s3"),
        is_over_http: is_true(&settings, "etcd-s3-insecure"),
    };
    let mut translated = Translated::default();
    for setting in settings {
        if !is_k3s_only(&setting.key) {
            translated.keep(setting, is_node);
        } else if !is_node || !is_for_servers(&setting.key) {
            translated.replace(setting, s3);
        }
    }
    translated
}

/// Whether the last setting of `key` is a true value in YAML.
fn is_true(settings: &[Setting], key: &str) -> bool {
    let Some(last) = settings.iter().rfind(|setting| setting.key == key) else {
        return false;
    };
    last.value.as_str().and_then(caravel_yaml::boolean) == Some(true)
}

fn is_for_servers(key: &str) -> bool {
    table::row_for_name(TOP_LEVEL_SCOPE, key).is_some_and(|row| row.is_for_servers)
}

/// Whether this key's command-line flag adds to the list in the configuration file, instead of
/// replacing that list. `Fate::Entries` marks a k3s key whose entries are translated one by one.
pub(super) fn accumulates(key: &str) -> bool {
    key == "disable"
        || table::row_for_name(TOP_LEVEL_SCOPE, key).is_some_and(|row| row.fate == Fate::Entries)
}

/// Removes from the value of `disable` the k3s components that Caravel does not have, and returns
/// an `Outcome::Harmless` for each. For example, `runtimes,coredns` becomes `coredns`.
fn remove_absent_components(value: &mut Value) -> Vec<Outcome> {
    let list = match value {
        Value::Array(items) => {
            return items
                .iter_mut()
                .flat_map(remove_absent_components)
                .collect();
        }
        Value::String(list) => list,
        _ => return Vec::new(),
    };
    let mut remaining = Vec::new();
    let mut outcomes = Vec::new();
    for component in list.split(',') {
        // `harmless` has a notice if only k3s has the component, and is empty otherwise.
        let harmless = sources::unneeded(component);
        if harmless.is_empty() {
            remaining.push(component);
        }
        outcomes.extend(harmless);
    }
    let new_list = remaining.join(",");
    if !outcomes.is_empty() {
        *value = if new_list.is_empty() {
            Value::Null
        } else {
            new_list.into()
        };
    }
    outcomes
}

impl Translated {
    /// Adds a setting whose key is Caravel's own, or unknown. Only its value may be corrected.
    fn keep(&mut self, mut setting: Setting, is_node: bool) {
        // Configuration templates, such as Ansible's, write an unset variable as an empty string.
        let k3s_has_key = table::row_for_name(TOP_LEVEL_SCOPE, &setting.key).is_some();
        if k3s_has_key && setting.value == "" {
            setting.value = Value::Null;
        }
        if setting.key == "disable" && !is_node {
            let outcomes = remove_absent_components(&mut setting.value);
            self.add(outcomes, &setting.place);
        }
        self.settings.push(setting);
    }

    /// Adds the translation of a setting that only k3s has.
    fn replace(&mut self, mut setting: Setting, s3: S3Switches) {
        // Caravel has no switch for plain HTTP, so the scheme goes into the endpoint.
        let needs_http_scheme = s3.is_over_http && setting.key == "etcd-s3-endpoint";
        if needs_http_scheme
            && let Value::String(endpoint) = &mut setting.value
            && !endpoint.contains("://")
        {
            endpoint.insert_str(0, "http://");
        }
        let mut outcomes = translate_key(&setting.key, &setting.value);
        // Without `etcd-s3: true`, an S3 key has no effect, even one that would be refused.
        let is_unused_s3_key = setting.key.starts_with("etcd-s3-") && !s3.is_enabled;
        if is_unused_s3_key && !outcomes.is_empty() {
            outcomes = vec![Outcome::Harmless {
                subject: setting.key,
                reason: "`etcd-s3` is not true".to_owned(),
            }];
        }
        self.add(outcomes, &setting.place);
    }

    /// Records the outcomes of the setting that was written at `place`, such as a file and line.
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
                    self.errors.push(mistake);
                }
            }
        }
    }
}
