//! Reads the configuration file as flags: a key is a flag's name, a list a repeated flag, a boolean its presence.
//!
//! Flags take precedence over the environment, and the environment over the file. All errors are
//! reported at once, each with its line. A key that no daemon knows is an error; a key of another
//! daemon is not, since a machine has one file. The file is read through a function that the caller
//! passes.
//!
//! ```text
//! node-label: [a=1, b=2]   becomes   --node-label=a=1 --node-label=b=2
//! offline-cache: true      becomes   --offline-cache
//! ```

pub mod defaults;
pub mod hazards;
pub mod hint;
mod k3s;
#[cfg(test)]
mod tests;
mod value;

use caravel_server::settings::{default_of, difference_prefix};
use clap::{Arg, Command};
use serde_json::Value;
use std::ffi::OsString;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("read the configuration {path}")]
    Read {
        path: String,
        source: std::io::Error,
    },
    #[error("the configuration {path} is not a YAML mapping")]
    Yaml {
        path: String,
        source: caravel_yaml::Error,
    },
    /// Each as `FILE:LINE: what is wrong`.
    #[error("{}", .0.join("; "))]
    Mistakes(Vec<String>),
}

pub const DEFAULT: &str = "/etc/caravel/config.yaml";
const DAEMONS: [&str; 3] = ["server", "node", "up"];
/// Flags that are not keys. In the file, `cluster-reset` would take effect at every start.
const COMMAND_LINE_ONLY: [&str; 2] = ["config", "cluster-reset"];

type Reader<'a> = &'a dyn Fn(&str) -> std::io::Result<String>;

/// A key of the file.
#[derive(Debug)]
pub struct Setting {
    pub key: String,
    pub value: Value,
    /// `FILE:LINE`
    pub place: String,
    /// Whether it became a flag of the command.
    applies: bool,
}

#[derive(Debug)]
pub struct Merged {
    /// The command line, with the program's name first.
    pub args: Vec<OsString>,
    pub settings: Vec<Setting>,
}

impl Merged {
    pub fn get(&self, key: &str) -> Option<&Setting> {
        self.settings.iter().find(|setting| setting.key == key)
    }

    /// Appends to an error `message` the file and line of each setting that it names. Messages name
    /// flags, but under systemd the user wrote keys in a file.
    pub fn locate(&self, message: &str) -> String {
        let words: Vec<&str> = message
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
            .collect();
        let is_named = |key: &str| {
            // A key without a hyphen is also an ordinary word, so it counts only as the subject of a cluster-wide difference.
            let is_distinct = key.contains('-')
                || (default_of(key).is_some() && message.contains(&difference_prefix(key)));
            words
                .iter()
                .any(|word| word.strip_prefix("--") == Some(key) || (*word == key && is_distinct))
        };
        let named = self
            .settings
            .iter()
            .filter(|setting| setting.applies && is_named(&setting.key));
        let places: Vec<String> = named
            .map(|setting| format!("{} is set in {}", setting.key, setting.place))
            .collect();
        if places.is_empty() {
            return message.to_owned();
        }
        format!("{message} ({})", places.join(", "))
    }

    /// The message of a usage error in one line, with the places that it concerns.
    pub fn explain(&self, error: &clap::Error) -> String {
        self.locate(&one_line(error))
    }
}

/// clap's message without its usage paragraphs.
pub fn one_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let first = text.split("\n\n").next().unwrap_or_default();
    let words = first.trim_start_matches("error: ").split_whitespace();
    words.collect::<Vec<_>>().join(" ")
}

/// Inserts the file's settings into `args` as flags, except those that a flag or an environment
/// variable already sets.
pub fn merge(
    mut args: Vec<OsString>,
    cli: &Command,
    env: &dyn Fn(&str) -> bool,
    read: Reader<'_>,
) -> Result<Merged, FileError> {
    let words: Vec<&str> = args
        .iter()
        .map(|arg| arg.to_str().unwrap_or_default())
        .collect();
    let Some((at, daemon)) = configured(&words, cli) else {
        return Ok(Merged {
            args,
            settings: Vec::new(),
        });
    };
    let mut settings = load(named_file(&words, env), read)?;
    let is_given = |arg: &Arg| {
        let is_flag = |word: &&str| {
            word.strip_prefix("--")
                .and_then(|rest| rest.split('=').next())
                .is_some_and(|name| is_named(arg, name))
        };
        words.iter().any(is_flag)
            || arg
                .get_env()
                .and_then(|name| name.to_str())
                .is_some_and(env)
    };
    let mut flags = Vec::new();
    let mut applied: Vec<&Arg> = Vec::new();
    let mut mistakes = Vec::new();
    let mut seen = std::collections::HashSet::new();
    for setting in &mut settings {
        let Setting { key, place, .. } = &*setting;
        let long = flag(daemon, key).and_then(Arg::get_long);
        if !seen.insert(long.unwrap_or(key).to_owned()) {
            mistakes.push(format!("{place}: duplicate key {key:?}"));
            continue;
        }
        let Some(arg) = flag(daemon, key).or_else(|| flag(cli, key)) else {
            if !daemons(cli).any(|other| flag(other, key).is_some()) {
                mistakes.push(format!(
                    "{place}: unknown key {key:?}{}",
                    hint::for_unknown(cli, key)
                ));
            }
            continue;
        };
        // A conflicting flag that takes a value also overrides the key, as `--token` overrides
        // `token-file`. A switch does not, so `--cluster-init` with `join` in the file is still an
        // error.
        let replaces =
            |other: &&Arg| other.get_action().takes_values() && are_exclusive(daemon, other, arg);
        if is_given(arg) || daemon.get_arguments().filter(replaces).any(is_given) {
            continue;
        }
        match value::flags(arg, key, &setting.value) {
            Ok(own) if own.is_empty() => {}
            Ok(own) => {
                if let Some(other) = applied
                    .iter()
                    .find(|other| are_exclusive(daemon, other, arg))
                {
                    mistakes.push(format!(
                        "{place}: {key} cannot be used with {}",
                        other.get_long().unwrap_or_default()
                    ));
                }
                applied.push(arg);
                flags.extend(own.into_iter().map(OsString::from));
                setting.applies = true;
            }
            Err(errors) => {
                mistakes.extend(errors.iter().map(|why| format!("{place}: {key} {why}")))
            }
        }
    }
    if !mistakes.is_empty() {
        return Err(FileError::Mistakes(mistakes));
    }
    args.splice(at + 1..at + 1, flags);
    Ok(Merged { args, settings })
}

fn named_file(words: &[&str], env: &dyn Fn(&str) -> bool) -> Option<String> {
    let named = words.iter().enumerate().find_map(|(at, word)| match *word {
        "--config" => words.get(at + 1).copied(),
        _ => word.strip_prefix("--config="),
    });
    named.map(str::to_owned).or_else(|| {
        std::env::var("CARAVEL_CONFIG")
            .ok()
            .filter(|_| env("CARAVEL_CONFIG"))
    })
}

/// Reads the file `named`, or the default file. Only the default file may be absent.
fn load(named: Option<String>, read: Reader<'_>) -> Result<Vec<Setting>, FileError> {
    let path = named.clone().unwrap_or_else(|| DEFAULT.to_owned());
    let text = match read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && named.is_none() => {
            return Ok(Vec::new());
        }
        Err(source) => return Err(FileError::Read { path, source }),
    };
    let entries = match caravel_yaml::settings(&text) {
        Ok(entries) => entries,
        Err(source) => return Err(FileError::Yaml { path, source }),
    };
    let settings = entries.into_iter().map(|entry| Setting {
        place: format!("{path}:{}", entry.line),
        key: entry.key,
        value: entry.value,
        applies: false,
    });
    Ok(settings.collect())
}

fn daemons(cli: &Command) -> impl Iterator<Item = &Command> {
    DAEMONS.iter().filter_map(|name| cli.find_subcommand(name))
}

fn flag<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    command
        .get_arguments()
        .find(|arg| is_named(arg, key) && !COMMAND_LINE_ONLY.contains(&key))
}

fn is_named(arg: &Arg, name: &str) -> bool {
    (arg.get_long_and_visible_aliases()).is_some_and(|names| names.contains(&name))
}

/// If the command line runs a command that reads the file, returns that command's position in
/// `words`, and the command whose flags define the keys.
///
/// `snapshot restore` and `datastore` use a server's keys, because they must write where that
/// server reads. The other `snapshot` commands use their own keys, and only with `--s3`, since only
/// root can read the file. A daemon's name elsewhere, as in `lab up` or `--role server`, does not
/// count.
fn configured<'a>(words: &[&str], cli: &'a Command) -> Option<(usize, &'a Command)> {
    let mut commands = positionals(words, cli).into_iter();
    let first = commands.next()?;
    let (at, daemon) = match words[first] {
        "snapshot" => match commands.next()? {
            at if words[at] == "restore" => (at, "server"),
            at if words.contains(&"--s3") => {
                let snapshot = cli.find_subcommand("snapshot")?;
                return Some((at, snapshot.find_subcommand(words[at])?));
            }
            _ => return None,
        },
        "datastore" => (commands.next().filter(|at| words[*at] != "help")?, "server"),
        name if DAEMONS.contains(&name) => (first, name),
        _ => return None,
    };
    Some((at, cli.find_subcommand(daemon)?))
}

/// The positions of the words that are neither flags nor values of global flags. The first ones name the command.
fn positionals(words: &[&str], cli: &Command) -> Vec<usize> {
    let takes_value = |word: &str| {
        let mut flags = cli
            .get_arguments()
            .filter(|arg| arg.get_action().takes_values());
        flags.any(|arg| arg.get_long() == word.strip_prefix("--"))
    };
    (1..words.len())
        .filter(|at| !words[*at].starts_with('-') && !takes_value(words[at - 1]))
        .collect()
}

/// Whether two flags conflict. Either of them may declare the conflict.
fn are_exclusive(command: &Command, one: &Arg, other: &Arg) -> bool {
    let names = |of: &Arg, who: &Arg| {
        let conflicts = command.get_arg_conflicts_with(of);
        conflicts.iter().any(|arg| arg.get_id() == who.get_id())
    };
    names(one, other) || names(other, one)
}
