//! The configuration file, read as flags: a key is a flag's name, a list a repeated flag, a boolean its presence.
//!
//! Precedence: flags, then the environment, then the file. Pure but for the reader it is given; the usual checks of
//! flags then hold for the file too. A key that no command knows is an error; one for another command is not.

use caravel_yaml::Entries;
use clap::{Arg, ArgAction, Command};
use serde_json::Value;
use std::ffi::OsString;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("read the configuration {path}: {source}")]
    Read {
        path: String,
        source: std::io::Error,
    },
    #[error("the configuration {path} is not a YAML mapping: {why}")]
    Yaml { path: String, why: String },
    #[error(
        "the configuration {path} has an unknown key {key:?}{hint}; keys are the names of flags, see `caravel server --help` and `caravel node --help`"
    )]
    Unknown {
        path: String,
        key: String,
        hint: String,
    },
    #[error("the configuration {path}: {key} must be {expected}, not {found}")]
    Value {
        path: String,
        key: String,
        found: String,
        expected: &'static str,
    },
}

pub const DEFAULT: &str = "/etc/caravel/config.yaml";
const DAEMONS: [&str; 3] = ["server", "node", "up"];

type Reader<'a> = &'a dyn Fn(&str) -> std::io::Result<String>;

/// `args` (with the program's name first), with the file's settings put in where no flag or variable says otherwise.
pub fn merge(
    args: Vec<OsString>,
    cli: &Command,
    env: &dyn Fn(&str) -> bool,
    read: Reader<'_>,
) -> Result<Vec<OsString>, FileError> {
    let words: Vec<&str> = args
        .iter()
        .map(|a| a.to_str().unwrap_or_default())
        .collect();
    let Some((at, daemon)) = configured(&words, cli) else {
        return Ok(args);
    };
    let given = |flag: &str| {
        words.iter().any(|w| {
            *w == flag
                || w.strip_prefix(flag)
                    .is_some_and(|rest| rest.starts_with('='))
        })
    };
    let named = words.iter().enumerate().find_map(|(i, w)| {
        w.strip_prefix("--config=").or_else(|| {
            (*w == "--config")
                .then(|| words.get(i + 1).copied())
                .flatten()
        })
    });
    let from_env = std::env::var("CARAVEL_CONFIG")
        .ok()
        .filter(|_| named.is_none() && env("CARAVEL_CONFIG"));
    let path = named.map(str::to_owned).or(from_env.clone());
    let asked_for = path.is_some();
    let path = path.unwrap_or_else(|| DEFAULT.to_owned());
    let text = match read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !asked_for => {
            return Ok(args);
        }
        Err(source) => return Err(FileError::Read { path, source }),
    };
    let Entries::<Value>(map) = caravel_yaml::from_str(&text).map_err(|e| FileError::Yaml {
        path: path.clone(),
        why: e.to_string(),
    })?;
    let mut extra: Vec<OsString> = Vec::new();
    for (key, value) in &map {
        let key = key.as_str();
        let flags = |command: &Command| {
            command
                .get_arguments()
                .find(|a| a.get_long() == Some(key))
                .cloned()
        };
        let Some(arg) = flags(daemon)
            .or_else(|| flags(cli))
            .filter(|_| key != "config")
        else {
            let elsewhere = DAEMONS
                .iter()
                .filter_map(|d| cli.find_subcommand(d))
                .any(|c| flags(c).is_some());
            if elsewhere {
                continue;
            }
            return Err(FileError::Unknown {
                hint: hint(cli, key),
                path,
                key: key.to_owned(),
            });
        };
        let said = |arg: &Arg| {
            let flag = arg.get_long().map(|long| format!("--{long}"));
            flag.is_some_and(|flag| given(&flag))
                || arg.get_env().and_then(|v| v.to_str()).is_some_and(env)
        };
        // What says the same in another way counts, too: `--token` beside a file's token-file. A switch says nothing in its
        // place, so that `--cluster-init` beside a file's join stays the contradiction that it is.
        let instead = |it: &&Arg| it.get_action().takes_values() && exclude(daemon, it, &arg);
        if said(&arg) || daemon.get_arguments().filter(instead).any(said) {
            continue;
        }
        let flag = format!("--{key}");
        let wrong = |found: &str, expected| FileError::Value {
            path: path.clone(),
            key: key.to_owned(),
            found: found.to_owned(),
            expected,
        };
        let switch = matches!(arg.get_action(), ArgAction::SetTrue);
        // `yes` and `off` are booleans only for a flag that takes one: a node may be named `no`.
        let choices = arg.get_possible_values();
        let boolean = switch || choices.iter().map(|it| it.get_name()).eq(["true", "false"]);
        let word = value.as_str().and_then(caravel_yaml::boolean);
        let word = word.filter(|_| boolean).map(Value::Bool);
        match word.as_ref().unwrap_or(value) {
            Value::Bool(true) if switch => extra.push(flag.into()),
            Value::Bool(false) | Value::Null if switch => {}
            _ if switch => return Err(wrong(&value.to_string(), "true or false")),
            Value::Array(items) if matches!(arg.get_action(), ArgAction::Append) => {
                for item in items.iter().filter(|item| !item.is_null()) {
                    extra.push(
                        format!(
                            "{flag}={}",
                            scalar(item).ok_or_else(|| wrong(
                                "a nested list or mapping",
                                "a list of strings"
                            ))?
                        )
                        .into(),
                    );
                }
            }
            Value::Array(items) if arg.get_value_delimiter().is_some() => {
                let items: Option<Vec<_>> = items.iter().map(scalar).collect();
                let items =
                    items.ok_or_else(|| wrong("a nested list or mapping", "a list of strings"))?;
                extra.push(format!("{flag}={}", items.join(",")).into());
            }
            Value::Array(_) => return Err(wrong("a list", "a single value")),
            Value::Null => {}
            other => extra.push(
                format!(
                    "{flag}={}",
                    scalar(other).ok_or_else(|| wrong("a mapping", "a single value"))?
                )
                .into(),
            ),
        }
    }
    let mut merged = args;
    merged.splice(at + 1..at + 1, extra);
    Ok(merged)
}

/// The position of a command that reads the file, and the daemon whose keys it takes. `snapshot restore` takes a server's: it
/// must write where that server reads. The other `snapshot` commands take their own keys, and only with `--s3`, since only root
/// can read the file. A daemon's name anywhere else (`lab up`, `--role server`) is only a word.
fn configured<'a>(words: &[&str], cli: &'a Command) -> Option<(usize, &'a Command)> {
    let takes_value = |word: &str| {
        let mut flags = cli
            .get_arguments()
            .filter(|arg| arg.get_action().takes_values());
        flags.any(|arg| arg.get_long() == word.strip_prefix("--"))
    };
    let mut commands =
        (1..words.len()).filter(|at| !words[*at].starts_with('-') && !takes_value(words[at - 1]));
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
        name if DAEMONS.contains(&name) => (first, name),
        _ => return None,
    };
    Some((at, cli.find_subcommand(daemon)?))
}

/// Whether two flags cannot be given together; either may be the one that says so.
fn exclude(command: &Command, one: &Arg, other: &Arg) -> bool {
    let names = |of: &Arg, who: &Arg| {
        let conflicts = command.get_arg_conflicts_with(of);
        conflicts.iter().any(|arg| arg.get_id() == who.get_id())
    };
    names(one, other) || names(other, one)
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        _ => None,
    }
}

/// The nearest key, if one is near.
fn hint(cli: &Command, key: &str) -> String {
    let all = DAEMONS
        .iter()
        .filter_map(|d| cli.find_subcommand(d))
        .flat_map(|c| {
            c.get_arguments()
                .filter_map(|a| a.get_long())
                .map(str::to_owned)
        });
    let all: std::collections::BTreeSet<String> = all.collect();
    // `data-dir` is spelled like `etc-dir`, but means `server-data-dir` or `node-data-dir`.
    let longer = all.iter().filter(|name| name.ends_with(&format!("-{key}")));
    let longer: Vec<String> = longer.map(|name| format!("{name:?}")).collect();
    if (1..=3).contains(&longer.len()) {
        return format!(" (did you mean {}?)", longer.join(" or "));
    }
    let near = all.iter().map(|name| (distance(name, key), name)).min();
    near.filter(|(d, _)| *d <= 3)
        .map(|(_, name)| format!(" (did you mean {name:?}?)"))
        .unwrap_or_default()
}

fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let next = (diagonal + usize::from(x != *y))
                .min(row[j] + 1)
                .min(row[j + 1] + 1);
            diagonal = row[j + 1];
            row[j + 1] = next;
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    fn merged(args: &str, env: &[&str], text: &str) -> Result<String, String> {
        let args = std::iter::once("caravel")
            .chain(args.split_whitespace())
            .map(OsString::from)
            .collect();
        let read = |path: &str| {
            if path == "gone" || text.is_empty() {
                Err(std::io::ErrorKind::NotFound.into())
            } else {
                Ok(text.to_owned())
            }
        };
        let all = merge(
            args,
            &crate::cli::Cli::command(),
            &|name| env.contains(&name),
            &read,
        )
        .map_err(|e| e.to_string())?;
        Ok(all
            .iter()
            .skip(1)
            .map(|a| a.to_string_lossy().into_owned())
            .collect::<Vec<_>>()
            .join(" "))
    }

    #[test]
    fn the_file_gives_what_flags_and_environment_do_not() {
        let cases = [
            ("server", "", "server"),
            ("version", "junk: 1", "version"),
            ("lab up", "name: a", "lab up"),
            (
                "token create --role server",
                "name: a",
                "token create --role server",
            ),
            ("--log node server", "name: a", "--log node server --name=a"),
            (
                "snapshot restore f",
                "name: a\nmtu: 1",
                "snapshot restore --name=a f",
            ),
            (
                "server",
                "https-listen-port: 7443\ntls-san: [a, b]\nlog-json: true\n",
                "server --https-listen-port=7443 --tls-san=a --tls-san=b --log-json",
            ),
            (
                "server --https-listen-port=1",
                "https-listen-port: 7443",
                "server --https-listen-port=1",
            ),
            ("server", "node-ip: 10.0.0.1", "server"),
            (
                "server",
                "\u{feff}name: no\r\ntoken: 0123\r\nlog-json: yes\r\ncluster-init: off\r\n",
                "server --name=no --token=0123 --log-json",
            ),
            (
                "server --join=https://a:1 --token=t",
                "token-file: /t\ncluster-init: true",
                "server --join=https://a:1 --token=t",
            ),
            (
                "server --token-file=/t",
                "token: t",
                "server --token-file=/t",
            ),
            (
                "server --cluster-init",
                "join: [https://a:1]",
                "server --join=https://a:1 --cluster-init",
            ),
            (
                "node",
                "node-ip: 10.0.0.1\nserver: https://a:1",
                "node --node-ip=10.0.0.1 --server=https://a:1",
            ),
        ];
        for (args, text, expected) in cases {
            assert_eq!(
                merged(args, &[], text).as_deref(),
                Ok(expected),
                "{args} {text}"
            );
        }
        assert_eq!(
            merged(
                "server",
                &["CARAVEL_HTTPS_LISTEN_PORT"],
                "https-listen-port: 1"
            )
            .as_deref(),
            Ok("server")
        );
    }

    #[test]
    fn mistakes_are_named() {
        for (args, text, part) in [
            (
                "server",
                "tls-sans: a",
                "unknown key \"tls-sans\" (did you mean \"tls-san\"?)",
            ),
            (
                "server",
                "data-dir: a",
                "\"node-data-dir\" or \"server-data-dir\"",
            ),
            ("server", "- a", "not a YAML mapping"),
            ("server", "name: [a]", "must be a single value, not a list"),
            ("server", "log-json: 7", "must be true or false, not 7"),
            ("server --config gone", "x", "read the configuration gone"),
        ] {
            let error = merged(args, &[], text).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
