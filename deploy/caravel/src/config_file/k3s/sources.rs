//! Collects the settings that are given as k3s's command-line flags and `K3S_*` environment
//! variables. The table in `docs/reference/k3s.md` says which configuration key each variable and
//! short flag stands for. `ALIAS_SCOPE` selects those rows.

use super::fate::{self, is_k3s_only};
use super::table::{self, ALIAS_SCOPE};
use crate::config_file::{Setting, find_flag};
use clap::Command;
use serde_json::Value;
use std::ffi::OsString;

/// Removes from `args` the flags that only k3s would accept, and returns them as one setting for
/// each key. Short flags become long ones. `daemon` is the subcommand that is being run, and
/// `daemon_index` is the position of its name in `args`.
///
/// ```text
/// before     up --flannel-backend none -t secret
/// after      up --token secret
/// returned   flannel-backend: none
/// ```
pub(in crate::config_file) fn take_flags(
    args: &mut Vec<OsString>,
    daemon_index: usize,
    daemon: &Command,
) -> Vec<Setting> {
    let mut translated: Vec<Setting> = Vec::new();
    // Take all words after the subcommand out of `args`, and push back those that stay.
    let mut words = args.split_off(daemon_index + 1).into_iter().peekable();
    while let Some(word) = words.next() {
        let Some((key, inline_value)) = word.to_str().and_then(|word| long_flag(word, daemon))
        else {
            args.push(word);
            continue;
        };
        // A daemon has no positional arguments, so a next word without `-` is this flag's value.
        let next_word = words.peek().and_then(|next| next.to_str());
        let separate_value =
            next_word.filter(|next| inline_value.is_none() && !next.starts_with('-'));
        let has_separate_value = separate_value.is_some();
        let value = inline_value.or(separate_value).unwrap_or("true").to_owned();
        // A flag needs translation if k3s accepts it and Caravel's command line would not.
        let needs_translation = match find_flag(daemon, key) {
            // `--disable` may name a component that only k3s has.
            Some(_) if key == "disable" => value.split(',').any(|item| !unneeded(item).is_empty()),
            // k3s accepts a value for a switch, as in `--cluster-init=false`, and clap does not.
            Some(arg) => inline_value.is_some() && !arg.get_action().takes_values(),
            None => is_k3s_only(key),
        };
        if !needs_translation {
            // Keep the flag. The next iteration keeps its separate value, if there is one.
            let suffix = inline_value
                .map(|value| format!("={value}"))
                .unwrap_or_default();
            args.push(format!("--{key}{suffix}").into());
            continue;
        }
        if has_separate_value {
            words.next();
        }
        match translated.iter_mut().find(|setting| setting.key == key) {
            Some(earlier) => earlier.append(value.into()),
            None => translated.push(Setting {
                is_from_k3s: true,
                ..Setting::new(key, value.into(), "the command line")
            }),
        }
    }
    translated
}

/// The name of the long flag that `word` stands for, and the value after its `=`.
fn long_flag<'a>(word: &'a str, daemon: &Command) -> Option<(&'a str, Option<&'a str>)> {
    let (name, inline_value) = match word.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (word, None),
    };
    let key = match name.strip_prefix("--") {
        Some(key) => key,
        None if name.starts_with('-') => {
            let (key, _) = table::row_for_name(ALIAS_SCOPE, name)?.target();
            key
        }
        None => return None,
    };
    // k3s's `--server` is `--join` for a Caravel server, which has no flag `--server`.
    let is_join = key == "server" && find_flag(daemon, key).is_none();
    Some((if is_join { "join" } else { key }, inline_value))
}

/// Returns the notice that `component` need not be disabled, because only k3s has it. The result is
/// empty for any other component.
pub(super) fn unneeded(component: &str) -> Vec<fate::Outcome> {
    // `Harmless` is the table's verdict on a setting that has no effect in Caravel.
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
        let (key, _) = row.target();
        let base_key = key.trim_end_matches("-file");
        let is_taken = |key: &str| is_set(key) || settings.iter().any(|setting| setting.key == key);
        let is_excluded = key == "config" || (key == "cluster-init" && is_set("join"));
        if is_excluded || is_taken(base_key) || is_taken(&format!("{base_key}-file")) {
            continue;
        }
        let Some((name, value)) = first_non_empty(&row.patterns, lookup) else {
            continue;
        };
        let is_switch = ["cluster-init", "cluster-reset", "debug", "selinux"].contains(&key);
        // A switch also accepts `1` and `0`. A switch that is off produces no setting.
        if is_switch && is_off(&value) {
            continue;
        }
        let value = if is_switch && value == "1" {
            "true"
        } else {
            value.as_str()
        };
        settings.push(Setting::new(key, Value::from(value), name));
    }
    settings
}

/// Returns the first `K3S_*` variable among a key's `aliases` that is not empty, with its value.
fn first_non_empty<'a>(
    aliases: &[&'a str],
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Option<(&'a str, String)> {
    for &name in aliases {
        if name.starts_with("K3S_")
            && let Some(value) = lookup(name)
            && !value.is_empty()
        {
            return Some((name, value));
        }
    }
    None
}

fn is_off(value: &str) -> bool {
    value == "0" || caravel_yaml::boolean(value) == Some(false)
}
