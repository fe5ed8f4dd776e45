//! Flags as lines of the configuration file. Pure: text in, text out.

use crate::cli::{Cli, Command};
use crate::{file, joining};
use anyhow::Context as _;
use clap::parser::ValueSource;
use clap::{ArgAction, CommandFactory as _, FromArgMatches as _};
use serde_json::{Map, Value, json};
use std::path::Path;

type Mapping = Map<String, Value>;

/// The settings that `flags` of `caravel <command>` say, and the environment, which a unit does not inherit.
pub fn of_flags(command: &str, flags: &[&String]) -> anyhow::Result<Mapping> {
    let cli = Cli::command();
    let words = ["caravel", command]
        .into_iter()
        .chain(flags.iter().map(|flag| flag.as_str()));
    let matches = cli.clone().try_get_matches_from(words)?;
    let (_, given) = matches
        .subcommand()
        .context("a command was given, and is not found")?;
    let daemon = cli
        .find_subcommand(command)
        .context("no such part of the program")?;
    let mut settings = Mapping::new();
    for arg in daemon.get_arguments() {
        let id = arg.get_id().as_str();
        let (Some(long), Some(ValueSource::CommandLine | ValueSource::EnvVariable)) =
            (arg.get_long(), given.value_source(id))
        else {
            continue;
        };
        let values = given.get_raw(id).into_iter().flatten();
        let mut values: Vec<Value> = values
            .map(|value| scalar(&value.to_string_lossy()))
            .collect();
        let value = match arg.get_action() {
            ArgAction::SetTrue => Value::Bool(given.get_flag(id)),
            ArgAction::Append => Value::Array(values),
            _ => values.pop().unwrap_or_default(),
        };
        settings.insert(long.into(), value);
    }
    Ok(settings)
}

/// Numbers as numbers, where they read back as they were written.
fn scalar(text: &str) -> Value {
    match text.parse::<i64>() {
        Ok(number) if number.to_string() == text => Value::from(number),
        _ => Value::from(text),
    }
}

/// The file's text with `settings` added to what a person wrote.
pub fn added(before: &str, settings: &Mapping, path: &Path) -> anyhow::Result<String> {
    let name = path.display();
    let there: Option<Mapping> =
        caravel_yaml::from_str(before).with_context(|| format!("{name} is no YAML mapping"))?;
    let mut text = before.to_owned();
    for (key, value) in settings {
        match there.as_ref().and_then(|there| there.get(key)) {
            Some(old) if old == value => continue,
            Some(_) => anyhow::bail!(
                "{name} sets {key} already, to something else: edit that line, or leave the flag away"
            ),
            None => {}
        }
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text += &caravel_yaml::to_string(&json!({key: value}));
    }
    caravel_yaml::from_str::<Option<Mapping>>(&text).with_context(|| {
        format!("{name} is written in a form that no line can be added to: write KEY: VALUE, a line each")
    })?;
    Ok(text)
}

/// `caravel <command>` as the configuration makes it.
pub fn daemon(command: &str, config: &str) -> anyhow::Result<Command> {
    let cli = Cli::command();
    let words = vec!["caravel".into(), command.into()];
    let words = file::merge(words, &cli, &|_| false, &|_| Ok(config.to_owned()))?;
    let matches = cli.try_get_matches_from(words)?;
    Ok(Cli::from_arg_matches(&matches)?.command)
}

/// Is everything said that a first start needs?
pub fn complete(daemon: &Command) -> anyhow::Result<()> {
    if let Command::Node(args) = daemon
        && !joining::identity_file(&args.settings.node_data_dir).exists()
    {
        anyhow::ensure!(
            !args.server.is_empty() && (args.token.is_some() || args.token_file.is_some()),
            "a node needs to know whom to join: --server=https://ADDRESS:6443 and --token, as `caravel token create` prints it on a server"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(before: &str, flags: &[&str]) -> Result<String, String> {
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let settings = of_flags("server", &flags.iter().collect::<Vec<_>>())
            .map_err(|error| error.to_string())?;
        added(before, &settings, Path::new("c.yaml")).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn flags_become_lines_and_what_is_there_stays() {
        for (before, flags, expected) in [
            (
                "",
                &["--https-listen-port", "8443"][..],
                "https-listen-port: 8443\n",
            ),
            (
                "# mine\nname: a",
                &["--tls-san=x,y", "--cluster-init"],
                "# mine\nname: a\ntls-san:\n- x\n- y\ncluster-init: true\n",
            ),
            ("name: a\n", &["--name=a"], "name: a\n"),
        ] {
            let text = set(before, flags).unwrap();
            let lines = |text: &str| {
                let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
                lines.sort();
                lines
            };
            assert_eq!(lines(&text), lines(expected), "{flags:?}");
            assert!(text.starts_with(before));
        }
        assert!(
            set("name: b\n", &["--name=a"])
                .unwrap_err()
                .contains("sets name already")
        );
        assert!(
            set("{name: b}", &["--peer-port=1"])
                .unwrap_err()
                .contains("KEY: VALUE")
        );
        assert!(set("", &["--nonsense"]).unwrap_err().contains("--nonsense"));
    }

    #[test]
    fn the_daemon_reads_what_was_written() {
        let text = set("", &["--https-listen-port=8443", "--tls-san=x"]).unwrap();
        let Command::Server(args) = daemon("server", &text).unwrap() else {
            panic!("another command");
        };
        assert_eq!(
            (args.https_listen_port, args.tls_san),
            (8443, vec!["x".to_owned()])
        );
    }
}
