//! Adds the settings that `caravel migrate` derived from k3s or kubeadm to the text of Caravel's
//! configuration file, which the user may edit at any time. The settings come from the migration's
//! [`Journal`], its saved state.

use super::read_config;
use crate::commands::machine::install::settings::append_settings;
use anyhow::{Context as _, Result};
use caravel_migration::journal::Journal;
use caravel_migration::settings::Mapping;
use std::path::Path;

/// The comment that precedes the added settings. A file that has this comment is not extended
/// again, because the user may have corrected the settings after a failed start.
pub const MARKER: &str = "# `caravel migrate` has added the settings below.\n";
/// The keys that say which cluster to join.
const JOIN: [&str; 3] = ["join", "server", "token"];

/// Returns the text of the configuration file at `path`, with the migration's settings added.
pub fn of(journal: &Journal, path: &Path) -> Result<String> {
    extended(&read_config(path)?, &journal.settings, path)
}

/// Appends `settings` to `text`. A key that the file already has keeps its value. The exceptions
/// are `node-name` and the `JOIN` keys, which decide the machine's cluster and Node: a different
/// value for one of those is an error.
fn extended(text: &str, settings: &Mapping, path: &Path) -> Result<String> {
    if text.contains(MARKER) {
        return Ok(text.to_owned());
    }
    let existing: Mapping =
        caravel_yaml::from_str(text).with_context(|| format!("parse {}", path.display()))?;
    let mut settings = settings.clone();
    settings.retain(|key, _| {
        !existing.contains_key(key) || key == "node-name" || JOIN.contains(&key.as_str())
    });
    let separator = if text.is_empty() { "" } else { "\n" };
    // This fails if the file has a different value for one of the remaining settings.
    append_settings(&format!("{text}{separator}{MARKER}"), &settings, path)
}

/// Replaces the join URL and token of `before` with those of `after`, in the settings that the
/// migration has added. Returns `None` if the migration has not added any settings yet.
pub fn rejoined(text: &str, before: &Mapping, after: &Mapping) -> Option<String> {
    let (user_text, migrated) = text.split_once(MARKER)?;
    let mut migrated = migrated.to_owned();
    for key in JOIN {
        let value = |settings: &Mapping| Some(settings.get(key)?.as_str()?.to_owned());
        if let (Some(old), Some(new)) = (value(before), value(after)) {
            migrated = migrated.replace(&old, &new);
        }
    }
    Some(format!("{user_text}{MARKER}{migrated}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Mapping {
        caravel_yaml::from_str(text).unwrap()
    }

    #[test]
    fn an_edited_file_still_joins_the_cluster() {
        let settings = parsed("{join: 'https://a:6443', token: K10a, max-pods: 5}");
        let extend = |text: &str| extended(text, &settings, Path::new("c.yaml"));
        assert_eq!(parsed(&extend("").unwrap()), settings);
        assert!(extend("token: other").is_err());
        let text = extend("max-pods: 7").unwrap();
        assert_eq!(extend(&text).unwrap(), text);
        let renewed = parsed("{join: 'https://b:6443', token: K10b, max-pods: 7}");
        assert_eq!(
            parsed(&rejoined(&text, &settings, &renewed).unwrap()),
            renewed
        );
        assert_eq!(rejoined("max-pods: 7", &settings, &renewed), None);
    }
}
