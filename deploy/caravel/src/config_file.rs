//! Converts the configuration file to flags, which [`merge`] inserts into the command line. A key
//! is a flag's name, a list becomes a repeated flag, and a boolean says whether a switch is
//! present:
//!
//! ```text
//! node-label: [a=1, b=2]   becomes   --node-label=a=1 --node-label=b=2
//! offline-cache: true      becomes   --offline-cache
//! ```
//!
//! Flags take precedence over the environment, and the environment over the file. The *daemons*
//! (`server`, `node` and `up`) share one file, so each ignores the keys of the others. A key that
//! no daemon knows is an error. All errors are reported at once, with their lines.
//!
//! The keys, flags and `K3S_*` variables of k3s are accepted too, and translated to Caravel's keys.
//! As in k3s, the *drop-ins* in `config.yaml.d` override the file. A machine that was installed
//! with release 0.5.0 or earlier ignores the drop-ins and the `K3S_*` variables by default.

pub mod defaults;
mod files;
pub mod hazards;
pub mod hint;
pub mod k3s;
#[cfg(test)]
mod tests;
mod upgraded;
mod value;

use caravel_server::settings::{default_of, difference_prefix};
use clap::{Arg, ArgAction, Command};
use files::load;
use serde_json::Value;
use std::ffi::OsString;
use std::path::Path;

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
    /// The invalid settings, each as `FILE:LINE: what is wrong`.
    #[error("{}", .0.join("; "))]
    Mistakes(Vec<String>),
}

pub const DEFAULT: &str = "/etc/caravel/config.yaml";
/// The text between a key and its file in an error message. `caravel install` gets a daemon's error
/// only as text, and searches for this phrase to find the refused keys.
pub const IS_SET_IN: &str = " is set in ";
const DAEMONS: [&str; 3] = ["server", "node", "up"];
/// The flags that cannot be set in the file. In the file, `cluster-reset` would take effect at
/// every start.
const COMMAND_LINE_ONLY: [&str; 2] = ["config", "cluster-reset"];

/// Reads the file at a path.
type Reader<'a> = &'a dyn Fn(&str) -> std::io::Result<String>;
/// Returns the value of a variable or a flag, by its name.
type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A key with its value, from a file or from a flag or variable of k3s.
#[derive(Debug)]
pub struct Setting {
    pub key: String,
    pub value: Value,
    /// Where the key is set, usually as `FILE:LINE`.
    pub place: String,
    /// Whether the setting became a flag of the command.
    is_applied: bool,
    /// Whether the setting was translated from a key or flag of k3s. Such a setting may repeat a
    /// key without being reported as a duplicate.
    is_from_k3s: bool,
}

impl Setting {
    fn new(key: &str, value: Value, place: &str) -> Self {
        Self {
            key: key.to_owned(),
            value,
            place: place.to_owned(),
            is_applied: false,
            is_from_k3s: false,
        }
    }

    /// Makes the value a list, and adds `more` or its items.
    pub fn append(&mut self, more: Value) {
        let items = [self.value.take(), more]
            .into_iter()
            .flat_map(|value| match value {
                Value::Array(items) => items,
                single => vec![single],
            });
        self.value = items.collect();
    }
}

/// The result of [`merge`].
#[derive(Debug)]
pub struct Merged {
    /// The command line, with the program's name first.
    pub args: Vec<OsString>,
    pub settings: Vec<Setting>,
    /// The settings of k3s that have no effect, each as a message and its remedy.
    pub notices: Vec<(String, String)>,
}

/// Inserts the file's settings into `args` as flags, except those that a flag or an environment
/// variable already sets.
pub fn merge(
    mut args: Vec<OsString>,
    cli: &Command,
    is_variable_set: &dyn Fn(&str) -> bool,
    read: Reader<'_>,
) -> Result<Merged, FileError> {
    let k3s_flags = take_k3s_flags(&mut args, cli);
    let words = to_words(&args);
    let Some((command_index, command)) = command_to_configure(&words, cli) else {
        return Ok(Merged {
            args,
            settings: Vec::new(),
            notices: Vec::new(),
        });
    };
    let is_daemon = DAEMONS.contains(&words[command_index]);
    let (gathered, ignored_sources) =
        gather_settings(&words, is_daemon, k3s_flags, is_variable_set, read)?;
    let k3s::Translated {
        mut settings,
        mut notices,
        errors: mut mistakes,
    } = k3s::translate(gathered, command.get_name() == "node");
    notices.extend(upgraded::notice(&ignored_sources));
    let overrides = Overrides {
        command,
        words: &words,
        is_variable_set,
    };
    let mut flags = Vec::new();
    let mut applied_args: Vec<&Arg> = Vec::new();
    let mut seen_keys = std::collections::HashSet::new();
    for setting in &mut settings {
        let Setting { key, place, .. } = &*setting;
        // A key and its alias count as duplicates, so `seen_keys` holds the flag's main name.
        if !setting.is_from_k3s {
            let long = find_flag(command, key).and_then(Arg::get_long);
            let is_new = seen_keys.insert(long.unwrap_or(key).to_owned());
            if !is_new {
                mistakes.push(format!("{place}: duplicate key {key:?}"));
                continue;
            }
        }
        let Some(arg) = find_flag(command, key).or_else(|| find_flag(cli, key)) else {
            let is_for_other_daemon = daemons(cli).any(|other| find_flag(other, key).is_some());
            if !is_for_other_daemon {
                mistakes.push(format!(
                    "{place}: unknown key {key:?}{}",
                    hint::for_unknown(cli, key)
                ));
            }
            continue;
        };
        if overrides.take_precedence_over(setting, arg) {
            continue;
        }
        match value::flags(arg, key, &setting.value) {
            // A value such as `false` or `null` produces no flag.
            Ok(new_flags) if new_flags.is_empty() => {}
            Ok(new_flags) => {
                // Two keys of the file may conflict with each other.
                if let Some(other) = applied_args
                    .iter()
                    .find(|other| are_exclusive(command, other, arg))
                {
                    mistakes.push(format!(
                        "{place}: {key} cannot be used with {}",
                        other.get_long().unwrap_or_default()
                    ));
                }
                applied_args.push(arg);
                flags.extend(new_flags.into_iter().map(OsString::from));
                setting.is_applied = true;
            }
            Err(errors) => {
                mistakes.extend(errors.iter().map(|why| format!("{place}: {key} {why}")))
            }
        }
    }
    if !mistakes.is_empty() {
        return Err(FileError::Mistakes(mistakes));
    }
    // Insert the flags right after the command's name.
    let after_name = command_index + 1;
    args.splice(after_name..after_name, flags);
    Ok(Merged {
        args,
        settings,
        notices,
    })
}

/// If `args` runs a daemon, removes the flags that only k3s accepts, and returns them as settings.
pub fn take_k3s_flags(args: &mut Vec<OsString>, cli: &Command) -> Vec<Setting> {
    let words = to_words(args);
    let Some(at) = positionals(&words, cli).into_iter().next() else {
        return Vec::new();
    };
    let daemon = daemons(cli).find(|daemon| daemon.get_name() == words[at]);
    daemon.map_or_else(Vec::new, |daemon| k3s::take_flags(args, at, daemon))
}

/// If the command line runs a command that reads the file, returns that command's position in
/// `words`, and the command whose flags define the keys.
///
/// `snapshot restore` and `datastore` use a server's keys, because they must write where that
/// server reads. The other `snapshot` commands use their own keys, and read the file only if `--s3`
/// is given, since reading it requires root. A daemon's name elsewhere, as in `lab up` or
/// `--role server`, does not count.
fn command_to_configure<'a>(words: &[&str], cli: &'a Command) -> Option<(usize, &'a Command)> {
    let mut commands = positionals(words, cli).into_iter();
    let first = commands.next()?;
    let (at, name_for_keys) = match words[first] {
        "snapshot" => match commands.next()? {
            at if words[at] == "restore" => (at, "server"),
            at if words.contains(&"--s3") => {
                let snapshot = cli.find_subcommand("snapshot")?;
                return Some((at, snapshot.find_subcommand(words[at])?));
            }
            _ => return None,
        },
        "datastore" => match commands.next()? {
            at if words[at] == "help" => return None,
            at => (at, "server"),
        },
        name if DAEMONS.contains(&name) => (first, name),
        _ => return None,
    };
    Some((at, cli.find_subcommand(name_for_keys)?))
}

/// Returns two lists. The first has the settings of the `K3S_*` variables, the files and k3s's
/// flags, lowest precedence first. The second names the drop-ins and `K3S_*` variables that this
/// machine ignores.
fn gather_settings(
    words: &[&str],
    is_daemon: bool,
    k3s_flags: Vec<Setting>,
    is_variable_set: &dyn Fn(&str) -> bool,
    read: Reader<'_>,
) -> Result<(Vec<Setting>, Vec<String>), FileError> {
    let read_variable = |name: &str| std::env::var(name).ok().filter(|_| is_variable_set(name));
    // The flags are not parsed yet, so this searches for `--key`, and then for `CARAVEL_KEY`.
    let read_flag_or_variable = |key: &str| {
        let variable = format!("CARAVEL_{}", key.to_uppercase().replace('-', "_"));
        flag_value(words, key).or_else(|| read_variable(&variable))
    };
    let path = read_flag_or_variable("config")
        .or_else(|| k3s_file(&read_variable, &read_flag_or_variable));
    let files = load(path, read, &read_flag_or_variable)?;
    let mut settings = files.settings;
    // A flag of k3s replaces the file's key, unless it adds to a list, as `--kubelet-arg` does.
    for flag in k3s_flags {
        settings.retain(|setting| setting.key != flag.key || k3s::accumulates(&flag.key));
        settings.push(flag);
    }
    // Only a daemon reads k3s's variables, because a stray variable in a shell must not break a
    // repair such as `snapshot restore`. A daemon skips the keys that are already set.
    let is_key_skipped =
        |key: &str| !is_daemon || settings.iter().any(|setting| setting.key == key);
    let mut variables = k3s::variables(&read_variable, &is_key_skipped);
    // A machine that ignores the drop-ins ignores the variables too.
    if let Some(mut ignored) = files.ignored_drop_ins {
        ignored.extend(variables.into_iter().map(|variable| variable.place));
        return Ok((settings, ignored));
    }
    // The variables come first, because they have the lowest precedence.
    variables.append(&mut settings);
    Ok((variables, Vec::new()))
}

/// Returns the file that `K3S_CONFIG_FILE` names, unless the machine has Caravel's own
/// configuration file or ignores k3s's variables.
pub fn k3s_file(read_variable: Lookup<'_>, read_flag_or_variable: Lookup<'_>) -> Option<String> {
    let path = read_variable("K3S_CONFIG_FILE").filter(|path| !path.is_empty())?;
    let has_own_file = Path::new(DEFAULT).exists();
    // No file has been read yet.
    let mut file_settings = Vec::new();
    if has_own_file || !upgraded::reads_k3s_sources(&mut file_settings, read_flag_or_variable) {
        return None;
    }
    Some(path)
}

/// The command line and the environment, which take precedence over the file.
struct Overrides<'a> {
    command: &'a Command,
    words: &'a [&'a str],
    is_variable_set: &'a dyn Fn(&str) -> bool,
}

impl Overrides<'_> {
    /// Whether a flag or a variable overrides `setting`, whose flag is `arg`.
    fn take_precedence_over(&self, setting: &Setting, arg: &Arg) -> bool {
        // A k3s setting for a repeatable flag adds to the command line, instead of yielding to it.
        let adds_to_list = setting.is_from_k3s
            && matches!(arg.get_action(), ArgAction::Append)
            && !self.has_variable(arg);
        if self.has_flag_or_variable(arg) && !adds_to_list {
            return true;
        }
        // A key is also overridden by a conflicting flag that takes a value, as `token-file` is by
        // `--token`. A switch without a value overrides nothing, so `--cluster-init` with `join` in
        // the file is still an error.
        self.command.get_arguments().any(|other| {
            other.get_action().takes_values()
                && are_exclusive(self.command, other, arg)
                && self.has_flag_or_variable(other)
        })
    }

    fn has_flag_or_variable(&self, arg: &Arg) -> bool {
        let is_flag = |word: &&str| {
            word.strip_prefix("--")
                .and_then(|rest| rest.split('=').next())
                .is_some_and(|name| is_named(arg, name))
        };
        self.words.iter().any(is_flag) || self.has_variable(arg)
    }

    fn has_variable(&self, arg: &Arg) -> bool {
        arg.get_env()
            .and_then(|name| name.to_str())
            .is_some_and(self.is_variable_set)
    }
}

impl Merged {
    pub fn get(&self, key: &str) -> Option<&Setting> {
        self.settings.iter().find(|setting| setting.key == key)
    }

    /// Appends the file and line of each setting that the error `message` names. Messages name
    /// flags, but under systemd the user wrote keys in a file.
    pub fn with_setting_locations(&self, message: &str) -> String {
        let words: Vec<&str> = message
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
            .collect();
        let is_mentioned = |key: &str| {
            // `--disable` always names a key, but the bare `disable` may be an ordinary word. A
            // bare key counts if it has a hyphen, or if it is a cluster-wide setting (`default_of`)
            // and the message says that it differs from the cluster's value.
            let counts_when_bare = key.contains('-')
                || (default_of(key).is_some() && message.contains(&difference_prefix(key)));
            words.iter().any(|word| {
                word.strip_prefix("--") == Some(key) || (*word == key && counts_when_bare)
            })
        };
        let named = self
            .settings
            .iter()
            .filter(|setting| setting.is_applied && is_mentioned(&setting.key));
        let places: Vec<String> = named
            .map(|setting| format!("{}{IS_SET_IN}{}", setting.key, setting.place))
            .collect();
        if places.is_empty() {
            return message.to_owned();
        }
        format!("{message} ({})", places.join(", "))
    }

    /// Returns the message of a usage error in one line, with the file and line of each setting
    /// that the message names.
    pub fn describe_usage_error(&self, error: &clap::Error) -> String {
        self.with_setting_locations(&one_line(error))
    }
}

/// Returns clap's message in one line, without its usage paragraphs.
pub fn one_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let first = text.split("\n\n").next().unwrap_or_default();
    let words = first.trim_start_matches("error: ").split_whitespace();
    words.collect::<Vec<_>>().join(" ")
}

/// Builds a command line for `caravel up` from only these `keys` of the file, so that errors in
/// other keys do not matter. The file may be absent.
pub fn up_command_line(
    keys: &[&str],
    path: &Path,
    cli: &Command,
) -> Result<Vec<String>, FileError> {
    let read = |path: &str| match caravel_yaml::read_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        text => text,
    };
    let mut args = vec!["caravel".to_owned(), "up".to_owned()];
    let files = load(Some(path.display().to_string()), &read, &|_| None)?;
    for Setting {
        key, value, place, ..
    } in files.settings
    {
        if !keys.contains(&key.as_str()) {
            continue;
        }
        let Some(arg) = cli.find_subcommand("up").and_then(|up| find_flag(up, &key)) else {
            continue;
        };
        let name = format!("--{key}=");
        if args.iter().any(|earlier| earlier.starts_with(&name)) {
            return Err(FileError::Mistakes(vec![format!(
                "{place}: duplicate key {key:?}"
            )]));
        }
        let mistake = |why: Vec<String>| {
            FileError::Mistakes(vec![format!("{place}: {key} {}", why.join("; "))])
        };
        args.extend(value::flags(arg, &key, &value).map_err(mistake)?);
    }
    Ok(args)
}

fn to_words(args: &[OsString]) -> Vec<&str> {
    args.iter()
        .map(|arg| arg.to_str().unwrap_or_default())
        .collect()
}

/// Whether a daemon with the configuration file `path`, which may be absent or invalid, would read
/// k3s's variables.
pub fn reads_k3s_variables(path: &Path) -> bool {
    let read = |path: &str| Ok(caravel_yaml::read_file(path).unwrap_or_default());
    let files = load(Some(path.display().to_string()), &read, &|_| None);
    // A machine ignores the variables if it ignores the drop-ins.
    let ignores_variables = files.is_ok_and(|files| files.ignored_drop_ins.is_some());
    !ignores_variables
}

/// Returns the value of the flag `key`, which is written as `--key VALUE` or `--key=VALUE`.
fn flag_value(words: &[&str], key: &str) -> Option<String> {
    let value = words.iter().enumerate().find_map(|(at, word)| {
        match word.strip_prefix("--")?.strip_prefix(key)? {
            "" => words.get(at + 1).copied(),
            rest => rest.strip_prefix('='),
        }
    });
    value.map(str::to_owned)
}

fn daemons(cli: &Command) -> impl Iterator<Item = &Command> {
    DAEMONS.iter().filter_map(|name| cli.find_subcommand(name))
}

fn find_flag<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    command
        .get_arguments()
        .find(|arg| is_named(arg, key) && !COMMAND_LINE_ONLY.contains(&key))
}

fn is_named(arg: &Arg, name: &str) -> bool {
    (arg.get_long_and_visible_aliases()).is_some_and(|names| names.contains(&name))
}

/// Returns the positions of the words that are neither flags nor values of global flags. For
/// `caravel --log debug snapshot save`, they are 3 and 4.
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
    let declares = |arg: &Arg, with: &Arg| {
        let conflicts = command.get_arg_conflicts_with(arg);
        conflicts
            .iter()
            .any(|conflict| conflict.get_id() == with.get_id())
    };
    declares(one, other) || declares(other, one)
}
