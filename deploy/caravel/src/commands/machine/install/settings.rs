//! Converts the flags of `caravel install` to lines of the configuration file, and parses the
//! resulting file as the daemon would. `install` calls these functions in order:
//!
//! 1. `of_flags` turns flags into settings, such as `--max-pods=5` into `max-pods: 5`.
//! 2. `without_earlier_join` removes from the file's text old values of keys such as `token`.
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

/// The settings that a second `install` may replace, because they may have made the first join
/// fail. Each is paired with its alternative key, which is removed with it, or else with itself.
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
pub fn of_flags(command: &str, words: &[OsString]) -> anyhow::Result<Mapping> {
    let cli = Cli::command();
    let mut words = words.to_vec();
    // clap would refuse the flags of k3s, so they are taken out here and added back at the end.
    let k3s_flags = config_file::take_k3s_flags(&mut words, &cli);
    let matches = cli.clone().try_get_matches_from(words).map_err(|error| {
        let hinted = config_file::hint::for_flag(&cli, command, &error);
        anyhow::anyhow!(hinted.unwrap_or_else(|| config_file::one_line(&error)))
    })?;
    let (_, given) = matches.subcommand().context("the subcommand is missing")?;
    let daemon = cli.find_subcommand(command).context("unknown subcommand")?;
    let mut settings = Mapping::new();
    for arg in daemon.get_arguments().chain(cli.get_arguments()) {
        let id = arg.get_id().as_str();
        // Skip the flags that are unset, or have only their default value.
        let is_from_environment = match given.value_source(id) {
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
        let values = given.get_raw(id).into_iter().flatten();
        let mut values = values
            .map(|value| value_to_save(arg, value.to_str().context("it is not valid UTF-8")?))
            .collect::<anyhow::Result<Vec<Value>>>()
            .with_context(|| format!("--{long}"))?;
        let value = match arg.get_action() {
            ArgAction::SetTrue => Value::Bool(given.get_flag(id)),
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
        return Ok(scalar(text));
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

/// Removes from `before`, the configuration file's text, the join settings for which `settings` has
/// a different value.
pub fn without_earlier_join(before: &str, settings: &Mapping) -> String {
    let Ok(mut expected) = caravel_yaml::from_str::<Mapping>(before) else {
        return before.to_owned();
    };
    // For example, a new `token` makes both the old `token` and the old `token-file` stale.
    let given = JOIN_KEYS
        .iter()
        .filter(|(key, _)| settings.contains_key(*key));
    let stale: Vec<&str> = given
        .flat_map(|(key, other)| [*key, *other])
        .filter(|key| expected.get(*key) != settings.get(*key))
        .collect();
    expected.retain(|key, _| !stale.contains(&key.as_str()));
    // Edit the text instead of printing `expected`, so that comments and formatting are kept.
    let text = without_keys(before, &stale);
    // If removing lines did not give the expected mapping, the text is left unchanged. The function
    // `append_settings` then reports the conflict.
    match caravel_yaml::from_str(&text) == Ok(expected) {
        true => text,
        false => before.to_owned(),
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

/// Returns the `settings` that the file's text `before` lacks, or sets to a different value.
pub fn new_in(before: &str, settings: &Mapping) -> Mapping {
    let existing = caravel_yaml::from_str::<Mapping>(before).unwrap_or_default();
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
        let place = format!("{key}{}", config_file::IS_SET_IN);
        !error
            .split(['(', ','])
            .any(|part| part.trim_start().starts_with(&place))
    });
    kept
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

/// Converts `text` to a number if that prints as the same text, and to a string otherwise.
fn scalar(text: &str) -> Value {
    match text.parse::<i64>() {
        Ok(number) if number.to_string() == text => Value::from(number),
        _ => Value::from(text),
    }
}

/// Appends `settings` to the file's existing text. Fails if the file sets a different value for one
/// of them.
pub fn append_settings(before: &str, settings: &Mapping, path: &Path) -> anyhow::Result<String> {
    let name = path.display();
    let existing_settings: Option<Mapping> =
        caravel_yaml::from_str(before).with_context(|| format!("{name} is not a YAML mapping"))?;
    let mut text = before.to_owned();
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
    // A line such as `disable-kube-proxy: false` produces no flag, so clap has not seen it. Mark
    // such settings as given, or the daemon would inherit the cluster's value instead.
    crate::cli::daemon::cluster_wide::mark_disabled_settings_explicit(&mut daemon, &file.settings);
    // As in k3s, a server may join with the key `server` instead of `join`.
    config_file::hazards::join_by_server_key(&mut daemon, &file);
    Ok((daemon, file))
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
        let settings = of_flags("server", &words).map_err(|error| error.to_string())?;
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
            let settings = of_flags("up", &["caravel", "up", flag].map(OsString::from)).unwrap();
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
            let error = of_flags(role(&words).unwrap(), &words).unwrap_err();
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
        assert_eq!(Value::Object(of_flags("up", &words).unwrap()), expected);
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
                without_earlier_join(before, given.as_object().unwrap()),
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
