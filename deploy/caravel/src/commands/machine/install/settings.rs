//! Converts the flags of `caravel install` to lines of the configuration file, and parses the
//! resulting file as the daemon would. `install` calls these functions in order:
//!
//! 1. `from_flags` turns flags into settings, such as `--max-pods=5` into `max-pods: 5`.
//! 2. `without_stale_join_keys` removes the lines that those settings replace, such as `token`.
//! 3. `append_settings` adds the new settings to the text, and keeps the user's comments.
//! 4. `parse_for_start` parses the result.

use crate::cli::{Cli, Command};
use crate::config_file;
use anyhow::Context as _;
use caravel_bootstrap::joining;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, CommandFactory as _, FromArgMatches as _, ValueHint};
use serde_json::{Map, Value, json};
use std::ffi::OsString;
use std::path::Path;

pub type Mapping = Map<String, Value>;

/// The keys that a second `install` may replace, because a wrong value may have made the first join
/// fail. In each pair, giving the first key removes the old values of both keys. For example, a new
/// `token` also removes `token-file`. A key that has no such alternative is written twice.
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

/// Returns the daemon that a command line runs, if any: `server`, `node` or `up`.
pub fn role(words: &[OsString]) -> Option<&'static str> {
    let takes_value = |word: &OsString| {
        ["--config", "--log", "--worker-threads"]
            .iter()
            .any(|flag| word == flag)
    };
    // The subcommand is the first word that is not a flag, and does not follow a flag that takes a
    // value. For example, it is `node` in `caravel --config up node`.
    for [previous, word] in words.array_windows() {
        let is_flag = word.as_encoded_bytes().starts_with(b"-");
        if !is_flag && !takes_value(previous) {
            return ["server", "node", "up"]
                .into_iter()
                .find(|role| word == role);
        }
    }
    None
}

/// Collects the settings from the command line `words` of `caravel <command>`. Settings from
/// environment variables are included, because the systemd unit will not inherit the environment.
pub fn from_flags(command: &str, words: &[OsString]) -> anyhow::Result<Mapping> {
    let cli = Cli::command();
    let mut words = words.to_vec();
    // clap would refuse the flags of k3s, so they are taken out here and added back at the end.
    let k3s_flags = config_file::take_k3s_flags(&mut words, &cli);
    let matches = cli.clone().try_get_matches_from(words).map_err(|error| {
        let hinted = config_file::hint::for_flag(&cli, command, &error);
        anyhow::anyhow!(hinted.unwrap_or_else(|| config_file::one_line(&error)))
    })?;
    let (_, daemon_matches) = matches.subcommand().context("the subcommand is missing")?;
    let daemon = cli.find_subcommand(command).context("unknown subcommand")?;
    let mut settings = Mapping::new();
    for arg in daemon.get_arguments().chain(cli.get_arguments()) {
        let id = arg.get_id().as_str();
        // Skip the flags that are unset, or have only their default value.
        let is_from_environment = match daemon_matches.value_source(id) {
            Some(ValueSource::CommandLine) => false,
            Some(ValueSource::EnvVariable) => true,
            _ => continue,
        };
        let Some(long) = arg.get_long() else {
            continue;
        };
        // Global variables such as `CARAVEL_LOG` apply to this run only, and are not saved.
        if is_from_environment && arg.is_global_set() && long != "config" {
            continue;
        }
        let values = daemon_matches.get_raw(id).into_iter().flatten();
        let mut values = values
            .map(|value| value_to_save(arg, value.to_str().context("it is not valid UTF-8")?))
            .collect::<anyhow::Result<Vec<Value>>>()
            .with_context(|| format!("--{long}"))?;
        let value = match arg.get_action() {
            ArgAction::SetTrue => Value::Bool(daemon_matches.get_flag(id)),
            ArgAction::Append => Value::Array(values),
            _ if values.len() > 1 => Value::Array(values),
            _ => values.pop().unwrap_or_default(),
        };
        settings.insert(long.into(), value);
    }
    for mut setting in k3s_flags {
        if let Some(more) = settings.remove(&setting.key) {
            setting.append(more);
        }
        settings.insert(setting.key, setting.value);
    }
    Ok(settings)
}

/// Returns a flag's value as the file stores it. Paths become absolute, because systemd starts the
/// daemon in `/`.
fn value_to_save(arg: &Arg, text: &str) -> anyhow::Result<Value> {
    // This one flag may have the form `ISSUER_URL=PATH`. The prefix is then kept as it is.
    let (prefix, path) = if arg.get_id() == "ui_oidc_client_secret_file" {
        let issuer = text.find('=').filter(|_| text.starts_with("https://"));
        text.split_at(issuer.map_or(0, |end| end + 1))
    } else if arg.get_value_hint() == ValueHint::AnyPath {
        ("", text)
    } else {
        return Ok(number_or_string(text));
    };
    if path.starts_with('/') {
        return Ok(text.into());
    }
    // Resolve a leading `..` now. A path that passes through the current directory would break if
    // that directory were deleted later.
    let mut directory = std::env::current_dir()?;
    let mut rest = Path::new(path);
    while let Ok(below) = rest.strip_prefix("..") {
        directory.pop();
        rest = below;
    }
    let absolute = std::path::absolute(directory.join(rest))?;
    Ok(format!("{prefix}{}", absolute.display()).into())
}

/// Converts `text` to a number if that prints as the same text, and to a string otherwise.
fn number_or_string(text: &str) -> Value {
    match text.parse::<i64>() {
        Ok(number) if number.to_string() == text => Value::from(number),
        _ => Value::from(text),
    }
}

/// Returns the configuration file's text without the [`JOIN_KEYS`] that the new `settings` replace.
pub fn without_stale_join_keys(old_text: &str, settings: &Mapping) -> String {
    let Ok(mut file_settings) = caravel_yaml::from_str::<Mapping>(old_text) else {
        return old_text.to_owned();
    };
    let given_pairs = JOIN_KEYS
        .iter()
        .filter(|(key, _)| settings.contains_key(*key));
    let stale_keys: Vec<&str> = given_pairs
        .flat_map(|(key, alternative)| [*key, *alternative])
        .filter(|key| file_settings.get(*key) != settings.get(*key))
        .collect();
    file_settings.retain(|key, _| !stale_keys.contains(&key.as_str()));
    // Edit the text instead of printing the mapping, so that comments and formatting are kept.
    let new_text = without_keys(old_text, &stale_keys);
    // Use the edited text only if it parses to the same mapping. Otherwise the old keys stay, and
    // `append_settings` reports the conflict.
    match caravel_yaml::from_str(&new_text) == Ok(file_settings) {
        true => new_text,
        false => old_text.to_owned(),
    }
}

/// Removes the lines of the top-level `keys` from the text `yaml`. Comments and empty lines stay.
fn without_keys(yaml: &str, keys: &[&str]) -> String {
    let mut kept = String::new();
    let mut is_in_removed_key = false;
    for line in yaml.split_inclusive('\n') {
        if line.trim().is_empty() || line.starts_with('#') {
            kept.push_str(line);
            continue;
        }
        // An indented line or a list item belongs to the key above it.
        if !line.starts_with([' ', '-']) {
            let key = line.split(':').next().unwrap_or_default().trim();
            is_in_removed_key = keys.contains(&key);
        }
        if !is_in_removed_key {
            kept.push_str(line);
        }
    }
    kept
}

/// Appends `settings` to the file's existing text. Fails if the file sets a different value for one
/// of them.
pub fn append_settings(old_text: &str, settings: &Mapping, path: &Path) -> anyhow::Result<String> {
    let name = path.display();
    let existing_settings: Option<Mapping> = caravel_yaml::from_str(old_text)
        .with_context(|| format!("{name} is not a YAML mapping"))?;
    let mut text = old_text.to_owned();
    for (key, value) in settings {
        match existing_settings
            .as_ref()
            .and_then(|existing_settings| existing_settings.get(key))
        {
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

/// Parses `caravel <command>` with the settings in the text `config`. `path` names that file in
/// error messages.
pub fn parse_daemon(command: &str, config: &str, path: &Path) -> anyhow::Result<Command> {
    let (daemon, _) = parse(command, config, path)?;
    Ok(daemon)
}

/// Like [`parse_daemon`], for a daemon that is about to start: also refuses settings that would
/// create a second cluster by mistake.
pub fn parse_for_start(command: &str, config: &str, path: &Path) -> anyhow::Result<Command> {
    let (daemon, file) = parse(command, config, path)?;
    config_file::hazards::refuse_second_cluster(&daemon, &file)?;
    Ok(daemon)
}

fn parse(
    command: &str,
    config: &str,
    path: &Path,
) -> anyhow::Result<(Command, config_file::Merged)> {
    let cli = Cli::command();
    let config_flag = format!("--config={}", path.display());
    let words = vec!["caravel".into(), config_flag.into(), command.into()];
    let is_variable_set = |_: &str| false;
    // `merge` turns the file's settings into flags. The closure stands in for reading the file.
    let file = config_file::merge(words, &cli, &is_variable_set, &|_| Ok(config.to_owned()))?;
    let matches = cli.try_get_matches_from(&file.args);
    let matches = matches.map_err(|error| {
        anyhow::anyhow!("{}: {}", path.display(), file.describe_usage_error(&error))
    })?;
    let mut daemon = Cli::from_arg_matches(&matches)?.command;
    // A line such as `disable-kube-proxy: false` produces no flag, but must still win over the
    // cluster's value.
    crate::cli::daemon::cluster_wide::mark_file_settings_as_given(&mut daemon, &file.settings);
    // As in k3s, a server may join with the key `server` instead of `join`.
    config_file::hazards::join_by_server_key(&mut daemon, &file);
    Ok((daemon, file))
}

/// Returns the `settings` that the file's text lacks, or sets to a different value.
pub fn added_or_changed(old_text: &str, settings: &Mapping) -> Mapping {
    let existing = caravel_yaml::from_str::<Mapping>(old_text).unwrap_or_default();
    let mut new = settings.clone();
    new.retain(|key, value| existing.get(key) != Some(&*value));
    new
}

/// Returns `settings` without those that a daemon's `error` names as "KEY is set in FILE". For
/// example, this error removes `cluster-cidr`:
///
/// ```text
/// the cluster has another cluster-cidr (cluster-cidr is set in c.yaml:1)
/// ```
pub fn without_refused(settings: &Mapping, error: &str) -> Mapping {
    let mut kept = settings.clone();
    kept.retain(|key, _| {
        let phrase = format!("{key}{}", config_file::IS_SET_IN);
        !error
            .split(['(', ','])
            .any(|part| part.trim_start().starts_with(&phrase))
    });
    kept
}

/// Whether this daemon has been part of a cluster on this machine.
pub fn has_joined(daemon: &Command) -> bool {
    let has_node_joined = |dir: &Path| joining::identity_file(dir).exists();
    let has_server_joined =
        |args: &crate::cli::ServerArgs| args.etc_dir.join("peer/server.json").exists();
    match daemon {
        Command::Node(args) => has_node_joined(&args.settings.node_data_dir),
        Command::Server(args) => has_server_joined(args),
        Command::Up(args) => {
            has_server_joined(&args.server) || has_node_joined(&args.node.node_data_dir)
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_with_flags(before: &str, flags: &[&str]) -> Result<String, String> {
        let words = Vec::from_iter(
            ["caravel", "server"]
                .iter()
                .chain(flags)
                .map(OsString::from),
        );
        let settings = from_flags("server", &words).map_err(|error| error.to_string())?;
        append_settings(before, &settings, Path::new("c.yaml"))
            .map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn flags_are_appended_to_the_existing_configuration() {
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
            let text = config_with_flags(before, flags).unwrap();
            let lines = |text: &str| {
                let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
                lines.sort();
                lines
            };
            assert_eq!(lines(&text), lines(expected), "{flags:?}");
            assert!(text.starts_with(before));
        }
        assert!(
            config_with_flags("name: b\n", &["--name=a"])
                .unwrap_err()
                .contains("already sets a different name")
        );
        assert!(
            config_with_flags("{name: b}", &["--peer-port=1"])
                .unwrap_err()
                .contains("KEY: VALUE")
        );
        assert!(
            config_with_flags("", &["--nonsense"])
                .unwrap_err()
                .contains("--nonsense")
        );
    }

    #[test]
    fn paths_are_saved_absolute_and_global_flags_are_kept() {
        let here = std::env::current_dir().unwrap();
        for (flag, expected) in [
            ("--token-file=./token", json!(here.join("token"))),
            ("--etc-dir=../1", json!(here.with_file_name("1"))),
            ("--image-dir=a,/b", json!([here.join("a"), "/b"])),
            (
                "--ui-oidc-client-secret-file=https://a=b",
                json!([format!("https://a={}/b", here.display())]),
            ),
            ("--node-name=a", json!("a")),
            ("--log=debug", json!("debug")),
        ] {
            let settings = from_flags("up", &["caravel", "up", flag].map(OsString::from)).unwrap();
            assert_eq!(settings[&flag[2..flag.find('=').unwrap()]], expected);
        }
    }

    #[test]
    fn flags_of_other_roles_get_a_hint() {
        for (line, hint) in [
            ("caravel --config up node --join=https://a", "with --server"),
            ("caravel server --node-label=a=b", "of `node` and `up`"),
        ] {
            let words = Vec::from_iter(line.split(' ').map(OsString::from));
            let error = from_flags(role(&words).unwrap(), &words).unwrap_err();
            assert!(error.to_string().contains(hint), "{line}: {error}");
        }
        assert_eq!(role(&["caravel", "lab", "up"].map(OsString::from)), None);
    }

    #[test]
    fn flags_of_k3s_are_saved() {
        let line =
            "caravel up -s https://a --kubelet-arg a=1 --kubelet-arg=b=2 --secrets-encryption";
        let words = Vec::from_iter(line.split(' ').map(OsString::from));
        let expected = json!({"join": ["https://a"], "kubelet-arg": ["a=1", "b=2"], "secrets-encryption": "true"});
        assert_eq!(Value::Object(from_flags("up", &words).unwrap()), expected);
    }

    #[test]
    fn a_setting_that_the_daemon_refuses_is_not_kept() {
        let text = "cluster-cidr: 10.50.0.0/16\npeer-port: 2381\n";
        let (_, file) = parse("server", text, Path::new("c.yaml")).unwrap();
        let error = file.with_setting_locations("the cluster has another cluster-cidr");
        let kept = without_refused(&caravel_yaml::from_str(text).unwrap(), &error);
        assert_eq!(Vec::from_iter(kept.keys()), ["peer-port"]);
    }

    #[test]
    fn a_second_install_removes_only_the_join_settings_that_it_replaces() {
        let given =
            json!({"token": "new", "server": ["https://b"], "mtu": 1, "node-interface": "eth1"});
        for (before, kept) in [
            ("node-interface: eth0\nflannel-iface: eth0\n", ""),
            (
                "server:\n- https://a\n# mine\nmtu: 2\ntoken: old\n",
                "# mine\nmtu: 2\n",
            ),
            ("token-file: /t\r\nnode-name: a\r\n", "node-name: a\r\n"),
            ("token: new\n", "token: new\n"),
            // A mapping in braces cannot be edited line by line, so the text is unchanged.
            ("{token: old}", "{token: old}"),
        ] {
            assert_eq!(
                without_stale_join_keys(before, given.as_object().unwrap()),
                kept
            );
        }
    }

    #[test]
    fn an_invalid_file_gives_a_one_line_error() {
        for (lines, expected) in [
            ("mtu: abc", "other.yaml:3: mtu has an invalid value \"abc\""),
            ("junk: 1", "other.yaml:3: unknown key"),
        ] {
            let text = format!("node-data-dir: /nonexistent\ntoken: t\n{lines}");
            let result = parse_daemon("node", &text, Path::new("other.yaml"));
            let error = result
                .err()
                .map(|error| format!("{error:#}"))
                .unwrap_or_default();
            assert!(error.contains(expected) && !error.contains('\n'), "{error}");
            assert_eq!(error.is_empty(), expected.is_empty(), "{lines}: {error}");
        }
    }

    #[test]
    fn the_daemon_reads_what_was_written() {
        let text = config_with_flags("", &["--https-listen-port=8443", "--tls-san=x"]).unwrap();
        let Command::Server(args) = parse_daemon("server", &text, Path::new("c.yaml")).unwrap()
        else {
            panic!("another command");
        };
        assert_eq!(
            (args.https_listen_port, args.tls_san),
            (8443, vec!["x".to_owned()])
        );
    }
}
