//! Parses the table that says how each setting of k3s is translated. The table is read from the
//! manual's page `docs/reference/k3s.md`, so the manual and the program cannot disagree.
//!
//! A row has patterns (`name`, `name=value` or `prefix*`), a [`Fate`] and a text. For example:
//!
//! ```text
//! | `flannel-backend=vxlan` | mapped | `overlay: always` |
//! ```
//!
//! A row's *scopes* say what it matches, and come from the heading above it. Under the heading
//! `kubelet-arg`, rows match the entries of that setting. Under a heading without a name in
//! backticks, rows match the keys of the configuration file.

use std::sync::LazyLock;

const PAGE: &str = include_str!("../../../../../docs/reference/k3s.md");
/// The scope of the configuration file's keys.
pub(super) const TOP_LEVEL_SCOPE: &str = "";
/// The scope of environment variables and short flags, which are aliases of configuration keys.
pub(super) const ALIAS_SCOPE: &str = "K3S_*";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// Caravel has a setting of the same name.
    Same,
    /// The setting becomes the Caravel key in the row's text.
    Mapped,
    /// The setting is translated by code of its own.
    Converted,
    /// The setting's value is a list of entries. Each entry has a row in the scope that is named
    /// after the setting.
    Entries,
    /// The setting has no effect, for the reason in the row's text.
    Harmless,
    /// The daemon does not start. The row's text says what to do.
    Refused,
}

pub(super) struct Row {
    pub scopes: Vec<&'static str>,
    pub patterns: Vec<&'static str>,
    pub fate: Fate,
    pub text: &'static str,
    pub is_for_servers: bool,
}

pub(super) static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let mut heading = "";
    let mut rows = Vec::new();
    for line in PAGE.lines() {
        heading = line.strip_prefix("## ").unwrap_or(heading);
        rows.extend(Row::parse(heading, line));
    }
    rows
});

impl Row {
    fn parse(heading: &'static str, line: &'static str) -> Option<Self> {
        let mut cells = line.strip_prefix('|')?.split('|').map(str::trim);
        let patterns = in_backticks(cells.next()?);
        let fate = match cells.next()? {
            "same" => Fate::Same,
            "mapped" => Fate::Mapped,
            "converted" => Fate::Converted,
            "entries" => Fate::Entries,
            "harmless" => Fate::Harmless,
            "refused" => Fate::Refused,
            _ => return None,
        };
        let mut scopes = in_backticks(heading);
        if scopes.is_empty() {
            scopes.push(TOP_LEVEL_SCOPE);
        }
        Some(Self {
            scopes,
            patterns,
            fate,
            text: cells.next()?,
            is_for_servers: heading == "Keys of servers",
        })
    }

    /// The key that a mapped row sets, and its value if the row has one.
    pub fn target(&self) -> (&'static str, Option<&'static str>) {
        let target = self.text.trim_matches('`');
        match target.split_once(": ") {
            Some((key, value)) => (key, Some(value)),
            None => (target, None),
        }
    }
}

pub(super) fn rows(scope: &str) -> impl Iterator<Item = &'static Row> {
    ROWS.iter().filter(move |row| row.scopes.contains(&scope))
}

/// Returns the first row that matches `name` and `value`. If the matching pattern is `name=value`,
/// the pattern's value is returned too.
pub(super) fn find(
    scope: &str,
    name: &str,
    value: &str,
) -> Option<(&'static Row, Option<&'static str>)> {
    let value = match caravel_yaml::boolean(value) {
        Some(true) => "true",
        Some(false) => "false",
        None => value,
    };
    for row in rows(scope) {
        for pattern in row.patterns.iter().copied() {
            let wanted = pattern.split_once('=').map(|(_, wanted)| wanted);
            if matches_name(pattern, name) && wanted.is_none_or(|wanted| wanted == value) {
                return Some((row, wanted));
            }
        }
    }
    None
}

/// The first row that is about `name`, whatever its value.
pub(super) fn row_for_name(scope: &str, name: &str) -> Option<&'static Row> {
    rows(scope).find(|row| {
        row.patterns
            .iter()
            .any(|pattern| matches_name(pattern, name))
    })
}

fn matches_name(pattern: &str, name: &str) -> bool {
    let pattern = pattern.split('=').next().unwrap_or_default();
    match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => pattern == name,
    }
}

fn in_backticks(text: &'static str) -> Vec<&'static str> {
    text.split('`').skip(1).step_by(2).collect()
}
