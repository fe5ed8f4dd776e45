//! Collects the settings that are given as k3s's command-line flags and `K3S_*` environment
//! variables. They are later translated like keys of k3s's configuration file, by the table in
//! `docs/reference/k3s.md`. The table's `ALIAS_SCOPE` rows map each variable and short flag to a
//! key, the row's `target`.

use super::fate::{self, is_k3s_only};
use super::table::{self, ALIAS_SCOPE};
use crate::config_file::{Setting, find_flag};
use clap::Command;
use serde_json::Value;
use std::ffi::OsString;

/// Removes from `args` the flags that only k3s would accept, and returns them as one setting for
/// each key. Short flags become long ones. `daemon` is the subcommand that is being run, and `at`
/// is the position of its name in `args`.
pub(in crate::config_file) fn take_flags(
    args: &mut Vec<OsString>,
    at: usize,
    daemon: &Command,
) -> Vec<Setting> {
    let mut taken: Vec<Setting> = Vec::new();
    let mut words = args.split_off(at + 1).into_iter().peekable();
    while let Some(word) = words.next() {
        let Some((key, inline)) = word.to_str().and_then(|word| long_flag(word, daemon)) else {
            args.push(word);
            continue;
        };
        // A daemon has no positional arguments, so the next word is another flag or this flag's
        // value.
        let next = words.peek().and_then(|next| next.to_str());
        let next = next.filter(|next| inline.is_none() && !next.starts_with('-'));
        let has_next = next.is_some();
        let value = inline.or(next).unwrap_or("true").to_owned();
        // These need translation: `--disable` of a component that only k3s has, a Boolean flag with
        // `=VALUE`, and a flag that only k3s has.
        let needs_translation = match find_flag(daemon, key) {
            Some(_) if key == "disable" => value.split(',').any(|item| !unneeded(item).is_empty()),
            Some(arg) => inline.is_some() && !arg.get_action().takes_values(),
            None => is_k3s_only(key),
        };
        if !needs_translation {
            let inline = inline.map(|value| format!("={value}")).unwrap_or_default();
            args.push(format!("--{key}{inline}").into());
            continue;
        }
        if has_next {
            words.next();
        }
        match taken.iter_mut().find(|setting| setting.key == key) {
            Some(earlier) => earlier.append(value.into()),
            None => taken.push(Setting {
                is_from_k3s: true,
                ..Setting::new(key, value.into(), "the command line")
            }),
        }
    }
    taken
}

/// The name of the long flag that `word` stands for, and the value after its `=`.
fn long_flag<'a>(word: &'a str, daemon: &Command) -> Option<(&'a str, Option<&'a str>)> {
    let (name, inline) = match word.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (word, None),
    };
    let key = match name.strip_prefix("--") {
        Some(key) => key,
        None if name.starts_with('-') => table::row_for_name(ALIAS_SCOPE, name)?.target().0,
        None => return None,
    };
    // k3s's `--server` is `--join` for a Caravel server, which has no flag `--server`.
    let is_join = key == "server" && find_flag(daemon, key).is_none();
    Some((if is_join { "join" } else { key }, inline))
}

/// If k3s has `component` and Caravel does not, returns the notice that disabling it is
/// unnecessary. The result is empty for any other component.
pub(super) fn unneeded(component: &str) -> Vec<fate::Outcome> {
    let mut outcomes = fate::apply("disable", "disable", component.trim(), "");
    outcomes.retain(|outcome| matches!(outcome, fate::Outcome::Harmless { .. }));
    outcomes
}

/// Returns the settings of the `K3S_*` variables, except for keys that `is_set` reports as already
/// set. A key and its `-file` variant, such as `token` and `token-file`, count as one key.
/// `cluster-init` is skipped if `join` is set. `K3S_CONFIG_FILE` is left to the caller.
pub fn variables(
    lookup: &dyn Fn(&str) -> Option<String>,
    is_set: &dyn Fn(&str) -> bool,
) -> Vec<Setting> {
    let mut settings: Vec<Setting> = Vec::new();
    for row in table::rows(ALIAS_SCOPE) {
        let key = row.target().0;
        let base_key = key.trim_end_matches("-file");
        let is_taken = |key: &str| is_set(key) || settings.iter().any(|setting| setting.key == key);
        let is_excluded = key == "config" || (key == "cluster-init" && is_set("join"));
        if is_excluded || is_taken(base_key) || is_taken(&format!("{base_key}-file")) {
            continue;
        }
        let names = row.patterns.iter().filter(|name| name.starts_with("K3S_"));
        let mut values = names.filter_map(|name| Some((name, lookup(name)?)));
        if let Some((name, value)) = values.find(|(_, value)| !value.is_empty()) {
            let is_switch = ["cluster-init", "cluster-reset", "debug", "selinux"].contains(&key);
            let value = match value.as_str() {
                "1" if is_switch => "true",
                off if is_switch && (off == "0" || caravel_yaml::boolean(off) == Some(false)) => {
                    continue;
                }
                other => other,
            };
            settings.push(Setting::new(key, Value::from(value), name));
        }
    }
    settings
}
