//! Adds a migration's settings to the text of the configuration file, which the user may edit at any time.

use super::read_config;
use crate::commands::install::settings::added;
use anyhow::{Context as _, Result};
use caravel_migration::journal::Journal;
use caravel_migration::settings::Mapping;
use std::path::Path;

/// Once the file has this line, it is the user's: they may have corrected it after a failed start.
pub const MARKER: &str = "# `caravel migrate` has added the settings below.\n";
const JOIN: [&str; 3] = ["join", "server", "token"];

/// The text with which Caravel will start.
pub fn of(journal: &Journal, path: &Path) -> Result<String> {
    extended(&read_config(path)?, &journal.settings, path)
}

/// The file's own keys win, except those that decide which cluster and which Node the machine becomes.
fn extended(text: &str, settings: &Mapping, path: &Path) -> Result<String> {
    if text.contains(MARKER) {
        return Ok(text.to_owned());
    }
    let own: Mapping =
        caravel_yaml::from_str(text).with_context(|| format!("parse {}", path.display()))?;
    let mut settings = settings.clone();
    settings.retain(|key, _| {
        !own.contains_key(key) || key == "node-name" || JOIN.contains(&key.as_str())
    });
    let separator = if text.is_empty() { "" } else { "\n" };
    added(&format!("{text}{separator}{MARKER}"), &settings, path)
}

/// The text with a new URL and token, if it has the migration's settings already.
pub fn rejoined(text: &str, before: &Mapping, after: &Mapping) -> Option<String> {
    let (own, migrated) = text.split_once(MARKER)?;
    let mut migrated = migrated.to_owned();
    for key in JOIN {
        let value = |settings: &Mapping| Some(settings.get(key)?.as_str()?.to_owned());
        if let (Some(old), Some(new)) = (value(before), value(after)) {
            migrated = migrated.replace(&old, &new);
        }
    }
    Some(format!("{own}{MARKER}{migrated}"))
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
