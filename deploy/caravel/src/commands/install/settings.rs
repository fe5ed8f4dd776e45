//! Converts flags to lines of the configuration file. Pure.

use crate::cli::{Cli, Command};
use crate::config_file;
use anyhow::Context as _;
use caravel_bootstrap::joining;
use clap::parser::ValueSource;
use clap::{ArgAction, CommandFactory as _, FromArgMatches as _};
use serde_json::{Map, Value, json};
use std::path::Path;

type Mapping = Map<String, Value>;

/// What a failed first join may have got wrong, each with the key that says the same in another way.
const JOIN_KEYS: [(&str, &str); 8] = [
    ("server", "server"),
    ("join", "join"),
    ("token", "token-file"),
    ("token-file", "token"),
    ("node-name", "node-name"),
    ("node-ip", "node-ip"),
    ("node-external-ip", "node-external-ip"),
    ("node-interface", "flannel-iface"),
];

/// The settings that `flags` of `caravel <command>` say, and the environment, which a unit does not inherit.
pub fn of_flags(command: &str, flags: &[&String]) -> anyhow::Result<Mapping> {
    let cli = Cli::command();
    let words = ["caravel", command]
        .into_iter()
        .chain(flags.iter().map(|flag| flag.as_str()));
    let matches = cli
        .clone()
        .try_get_matches_from(words)
        .map_err(|error| anyhow::anyhow!(config_file::one_line(&error)))?;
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
            _ if values.len() > 1 => Value::Array(values),
            _ => values.pop().unwrap_or_default(),
        };
        settings.insert(long.into(), value);
    }
    Ok(settings)
}

/// The file's text without the join settings that `settings` gives anew.
pub fn without_earlier_join(before: &str, settings: &Mapping) -> String {
    let Ok(mut expected) = caravel_yaml::from_str::<Mapping>(before) else {
        return before.to_owned();
    };
    let given = JOIN_KEYS
        .iter()
        .filter(|(key, _)| settings.contains_key(*key));
    let stale: Vec<&str> = given
        .flat_map(|(key, other)| [*key, *other])
        .filter(|key| expected.get(*key) != settings.get(*key))
        .collect();
    expected.retain(|key, _| !stale.contains(&key.as_str()));
    let mut dropping = false;
    let kept = before.split_inclusive('\n').filter(|line| {
        if line.trim().is_empty() || line.starts_with('#') {
            return true;
        }
        if !line.starts_with([' ', '-']) {
            dropping = stale.contains(&line.split(':').next().unwrap_or_default().trim());
        }
        !dropping
    });
    let text: String = kept.collect();
    // A file in another layout stays as it is, and `added` reports the conflict.
    match caravel_yaml::from_str(&text) == Ok(expected) {
        true => text,
        false => before.to_owned(),
    }
}

/// Whether this daemon has been part of a cluster on this machine.
pub fn has_joined(daemon: &Command) -> bool {
    let node = |dir: &Path| joining::identity_file(dir).exists();
    let server = |args: &crate::cli::ServerArgs| args.etc_dir.join("peer/server.json").exists();
    match daemon {
        Command::Node(args) => node(&args.settings.node_data_dir),
        Command::Server(args) => server(args),
        Command::Up(args) => server(&args.server) || node(&args.node.node_data_dir),
        _ => true,
    }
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
        caravel_yaml::from_str(before).with_context(|| format!("{name} is not a YAML mapping"))?;
    let mut text = before.to_owned();
    for (key, value) in settings {
        match there.as_ref().and_then(|there| there.get(key)) {
            Some(old) if old == value => continue,
            Some(_) => anyhow::bail!(
                "{name} already sets a different {key}: edit the file or omit the flag"
            ),
            None => {}
        }
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text += &caravel_yaml::to_string(&json!({key: value}));
    }
    caravel_yaml::from_str::<Option<Mapping>>(&text).with_context(|| {
        format!("cannot add a key to {name}: write it as one KEY: VALUE per line")
    })?;
    Ok(text)
}

/// `caravel <command>` as the configuration makes it. `path` is where `config` is from, for messages.
pub fn daemon(command: &str, config: &str, path: &Path) -> anyhow::Result<Command> {
    Ok(parse(command, config, path)?.0)
}

/// As [`daemon`], for one that is about to start.
pub fn starting(command: &str, config: &str, path: &Path) -> anyhow::Result<Command> {
    let (command, file) = parse(command, config, path)?;
    config_file::hazards::refuse_second_cluster(&command, &file)?;
    Ok(command)
}

fn parse(
    command: &str,
    config: &str,
    path: &Path,
) -> anyhow::Result<(Command, config_file::Merged)> {
    let cli = Cli::command();
    let from = format!("--config={}", path.display());
    let words = vec!["caravel".into(), from.into(), command.into()];
    let file = config_file::merge(words, &cli, &|_| false, &|_| Ok(config.to_owned()))?;
    let matches = cli.try_get_matches_from(&file.args);
    let matches =
        matches.map_err(|error| anyhow::anyhow!("{}: {}", path.display(), file.explain(&error)))?;
    Ok((Cli::from_arg_matches(&matches)?.command, file))
}

/// Is everything said that a first start needs?
pub fn complete(daemon: &Command) -> anyhow::Result<()> {
    if has_joined(daemon) {
        return Ok(());
    }
    let (servers, node) = match daemon {
        Command::Node(args) => {
            anyhow::ensure!(
                !args.server.is_empty() && (args.token.is_some() || args.token_file.is_some()),
                "a node needs --server=https://ADDRESS:6443 and --token. `caravel token create` on a server prints a token"
            );
            (&args.server, Some(&args.settings))
        }
        Command::Server(args) => (&args.join, None),
        Command::Up(args) => (&args.server.join, Some(&args.node)),
        _ => return Ok(()),
    };
    caravel_client::join::check_servers(servers)?;
    match node.map(|node| node.node_name.clone()) {
        Some(name) => {
            joining::check_name(&name.map_or_else(crate::daemons::server::host_name, Ok)?)
        }
        None => Ok(()),
    }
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
                "# mine\nname: a\ntls-san:\n- x\n- \"y\"\ncluster-init: true\n",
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
                .contains("already sets a different name")
        );
        assert!(
            set("{name: b}", &["--peer-port=1"])
                .unwrap_err()
                .contains("KEY: VALUE")
        );
        assert!(set("", &["--nonsense"]).unwrap_err().contains("--nonsense"));
    }

    #[test]
    fn a_second_try_replaces_only_the_join_settings_that_it_gives() {
        let given = json!({"token": "new", "server": ["https://b"], "mtu": 1});
        for (before, kept) in [
            (
                "server:\n- https://a\n# mine\nmtu: 2\ntoken: old\n",
                "# mine\nmtu: 2\n",
            ),
            ("token-file: /t\r\nnode-name: a\r\n", "node-name: a\r\n"),
            ("token: new\n", "token: new\n"),
            ("{token: old}", "{token: old}"),
        ] {
            assert_eq!(
                without_earlier_join(before, given.as_object().unwrap()),
                kept
            );
        }
    }

    #[test]
    fn mistakes_end_the_installation_with_one_line() {
        for (lines, expected) in [
            ("server: https://a\nnode-name: Rack1-Box", ""),
            ("server: [a:6443, https://b]\nnode-name: a", ""),
            ("server: https://a\nnode-name: my_box", "--node-name"),
            ("server: 10.0.0.1:6443", "https://"),
            ("server: http://a", "https://"),
            ("mtu: abc", "other.yaml:3: mtu has an invalid value \"abc\""),
            ("junk: 1", "other.yaml:3: unknown key"),
        ] {
            let text = format!("node-data-dir: /nonexistent\ntoken: t\n{lines}");
            let result =
                daemon("node", &text, Path::new("other.yaml")).and_then(|it| complete(&it));
            let error = result.err().map(|it| format!("{it:#}")).unwrap_or_default();
            assert!(error.contains(expected) && !error.contains('\n'), "{error}");
            assert_eq!(error.is_empty(), expected.is_empty(), "{lines}: {error}");
        }
    }

    #[test]
    fn the_daemon_reads_what_was_written() {
        let text = set("", &["--https-listen-port=8443", "--tls-san=x"]).unwrap();
        let Command::Server(args) = daemon("server", &text, Path::new("c.yaml")).unwrap() else {
            panic!("another command");
        };
        assert_eq!(
            (args.https_listen_port, args.tls_san),
            (8443, vec!["x".to_owned()])
        );
    }
}
