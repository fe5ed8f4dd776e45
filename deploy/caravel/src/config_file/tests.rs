//! Tests of the configuration file: precedence, errors, and valid settings that are probably
//! unintended (`hazards`).

use super::*;
use clap::CommandFactory as _;

/// Returns the command line after the file `text` is merged into `args`. `set_variables` names the
/// environment variables that are set. The file does not exist if `text` is empty or its path is
/// `gone`.
fn merged(args: &str, set_variables: &[&str], text: &str) -> Result<String, String> {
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
        &|name| set_variables.contains(&name),
        &read,
    )
    .map_err(|error| error.to_string())?;
    Ok(all
        .args
        .iter()
        .skip(1)
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect::<Vec<_>>()
        .join(" "))
}

#[test]
fn the_file_supplies_the_settings_that_no_flag_or_variable_sets() {
    // The columns are the command line, the file, and the merged command line. A key that the
    // command does not use is skipped.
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
        // `flannel-iface` is another name for `node-interface`.
        ("node", "flannel-iface: eth1", "node --flannel-iface=eth1"),
        (
            "node --node-interface=eth2",
            "flannel-iface: eth1",
            "node --node-interface=eth2",
        ),
        // `no` and `0123` stay text, but a switch reads `yes` and `off` as booleans.
        (
            "server",
            "\u{feff}name: no\r\ntoken: 0123\r\nlog-json: yes\r\ncluster-init: off\r\n",
            "server --name=no --token=0123 --log-json",
        ),
        // A flag with a value overrides the keys that conflict with it.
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
        // A switch overrides no other key, so this conflict remains for the parser to report.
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
fn errors_name_their_cause() {
    for (args, text, part) in [
        (
            "server",
            "tls-sans: a",
            "unknown key \"tls-sans\" (did you mean \"tls-san\"?)",
        ),
        ("server", "flanel-backend: none", "\"flannel-backend\"?"),
        ("server", "cni: cilium", "it is a key of RKE2"),
        ("server", "- a", "not a YAML mapping"),
        ("server", "name: [a]", "must be a single value, not a list"),
        ("server", "log-json: 7", "must be true or false, not 7"),
        ("server --config gone", "x", "read the configuration gone"),
    ] {
        let error = merged(args, &[], text).unwrap_err();
        assert!(error.contains(part), "{error}");
    }
}

/// The `etc-dir` that `parsed` sets. It does not exist, so no server has been a member before.
const ETC_DIR: &str = "/nonexistent";

/// Parses `caravel DAEMON` with the configuration file `text`, which is named `c.yaml`.
fn parsed(daemon: &str, text: &str) -> (crate::cli::Command, Merged) {
    let args = ["caravel", daemon, "--config=c.yaml"]
        .map(OsString::from)
        .into();
    let text = format!("{text}\netc-dir: {ETC_DIR}");
    let is_variable_set = |_: &str| false;
    let file = merge(args, &crate::cli::Cli::command(), &is_variable_set, &|_| {
        Ok(text.clone())
    })
    .unwrap();
    let cli: crate::cli::Cli = clap::Parser::try_parse_from(&file.args).unwrap();
    (cli.command, file)
}

#[test]
fn all_mistakes_are_reported_with_their_lines() {
    let text = "# k3s\nwrite-kubeconfig-mode: '0999'\nsnapshot-interval: twice a day\n\ndisable:\n- nginx\n- servicelb\n\
        docker: true\ntls-sans+: [a]\njoin: https://a\ncluster-init: true\njoin: b";
    let error = merged("server --config=c.yaml", &[], text).unwrap_err();
    let expected = [
        "c.yaml:2: write-kubeconfig-mode has an invalid value \"0999\": expected an octal mode",
        "c.yaml:3: snapshot-interval has an invalid value \"twice a day\": expected a duration",
        "c.yaml:5: disable has an invalid value \"nginx\": expected one of ingress, load-balancer",
        "c.yaml:8: k3s's docker is not supported: remove it",
        "c.yaml:9: unknown key \"tls-sans\"",
        "c.yaml:11: cluster-init cannot be used with join",
        "c.yaml:12: duplicate key \"join\"",
    ];
    assert_eq!(error.matches("c.yaml:").count(), expected.len(), "{error}");
    for start in expected {
        assert!(error.contains(start), "{start}: {error}");
    }
    let error = merged("node", &[], "manifest-url: //ann:secret@host").unwrap_err();
    assert!(
        error.contains("manifest-url has an invalid value") && !error.contains("secret"),
        "{error}"
    );
}

#[test]
fn lists_numbers_and_durations_keep_their_meaning() {
    for (text, expected) in [
        ("name: 1.10\npeer-port: 0x10", "--name=1.10 --peer-port=16"),
        (
            "tls-san: a.test, b.test,",
            "--tls-san=a.test --tls-san=b.test",
        ),
        (
            "tls-san: ['a.test , b.test', c]",
            "--tls-san=a.test --tls-san=b.test --tls-san=c",
        ),
        (
            "cluster-cidr: 10.0.0.0/16, fd00::/48",
            "--cluster-cidr=10.0.0.0/16,fd00::/48",
        ),
        (
            "snapshot-interval: 30m\nelection-timeout: 1s",
            "--snapshot-interval=30m --election-timeout=1s",
        ),
    ] {
        assert_eq!(
            merged("server", &[], text),
            Ok(format!("server {expected}"))
        );
    }
}

#[test]
fn an_error_after_parsing_names_the_line_of_its_setting() {
    let (_, file) = parsed("server", "name: a\naudit-policy-file: /p");
    assert_eq!(
        file.with_setting_locations(
            "--audit-policy-file needs --audit-log-path, whatever its name"
        ),
        "--audit-policy-file needs --audit-log-path, whatever its name (audit-policy-file is set in c.yaml:2)"
    );
}

#[test]
fn an_ordinary_word_in_an_error_is_not_mistaken_for_a_key() {
    let (_, file) = parsed("server", "name: a\ndisable: [ingress]");
    for (message, is_located) in [
        ("disable is ingress in this server's configuration", true),
        ("disable the firewall", false),
        ("the name is taken", false),
    ] {
        assert_eq!(
            file.with_setting_locations(message) != message,
            is_located,
            "{message}"
        );
    }
}

#[derive(Debug, PartialEq)]
enum Startup {
    /// The daemon runs a server that joins an existing cluster.
    Joins,
    /// The daemon starts without `--join`. A server then creates a cluster, or keeps its own.
    DoesNotJoin,
    Refused,
}

/// Returns how `daemon` starts with the configuration file `text`. Its server has no data yet,
/// unless `text` sets a data directory. The daemon `up` runs a server and a node.
fn startup(daemon: &str, text: &str) -> Startup {
    let empty_data_dir = if text.contains("data-dir") {
        ""
    } else {
        "\nserver-data-dir: /nonexistent"
    };
    let (mut command, file) = parsed(daemon, &format!("{text}{empty_data_dir}"));
    hazards::join_by_server_key(&mut command, &file);
    let joins = match &command {
        crate::cli::Command::Server(args) => !args.join.is_empty(),
        crate::cli::Command::Up(args) => !args.server.join.is_empty(),
        _ => false,
    };
    match hazards::refuse_second_cluster(&command, &file) {
        Err(_) => Startup::Refused,
        Ok(()) if joins => Startup::Joins,
        Ok(()) => Startup::DoesNotJoin,
    }
}

/// In k3s, these keys make a server join an existing cluster.
const K3S_JOIN_KEYS: &str = "server: https://192.0.2.77:6443\ntoken: secret";

#[test]
fn the_join_keys_of_k3s_make_a_new_server_join() {
    assert_eq!(startup("server", K3S_JOIN_KEYS), Startup::Joins);
    assert_eq!(startup("up", K3S_JOIN_KEYS), Startup::Joins);
    let with_join = format!("{K3S_JOIN_KEYS}\njoin: https://192.0.2.77:6443");
    assert_eq!(startup("server", &with_join), Startup::Joins);
    // A node runs no server that could join.
    assert_eq!(startup("node", K3S_JOIN_KEYS), Startup::DoesNotJoin);
}

#[test]
fn a_new_server_that_may_be_meant_to_join_creates_a_cluster_only_with_cluster_init() {
    use Startup::{DoesNotJoin, Joins, Refused};
    let hostname = crate::daemons::server::host_name().unwrap();
    let like_hostname = format!("server: https://{hostname}.example.test:6443\ntoken: t");
    let own_file = format!("token-file: {ETC_DIR}/node-token");
    let url_and_own_file = format!("server: https://lb.test\n{own_file}");
    // The columns are the file, and the start without and with `cluster-init`.
    #[rustfmt::skip] // a table
    let cases = [
        ("token: secret", DoesNotJoin, DoesNotJoin),
        (&own_file, DoesNotJoin, DoesNotJoin),
        ("token: K10aa::server:b", Refused, DoesNotJoin),
        ("token: ''", Refused, DoesNotJoin),
        ("token-file: /nonexistent/secret", Refused, DoesNotJoin),
        ("server: ''\ntoken: t", Refused, DoesNotJoin),
        ("join: []\ntoken: t", Refused, DoesNotJoin),
        ("server: https://127.0.0.1:6443\ntoken: t", Refused, DoesNotJoin),
        ("server: https://127.0.0.1:7443\ntoken: t", Joins, Joins),
        ("server: https://192.0.2.9:6443\napi-address: 192.0.2.9\ntoken: t", Joins, DoesNotJoin),
        (&like_hostname, Joins, DoesNotJoin),
        ("server: https://lb.test", Joins, DoesNotJoin),
        ("server: https://lb.test\nserver-token: a:b", Joins, DoesNotJoin),
        (&url_and_own_file, Joins, DoesNotJoin),
        ("server: https://lb.test\ntoken: t", Joins, Joins),
        ("server: https://lb.test\ntoken: ''", Joins, Joins),
        ("server: https://lb.test\ntoken: K10aa::a:b", Joins, Joins),
        ("server: https://lb.test\ntoken-file: /nonexistent/secret", Joins, Joins),
    ];
    for (text, alone, with_cluster_init) in cases {
        assert_eq!(startup("server", text), alone, "{text}");
        let text = format!("{text}\ncluster-init: true");
        assert_eq!(startup("server", &text), with_cluster_init, "{text}");
    }
}

#[test]
fn a_server_that_has_its_own_cluster_does_not_join() {
    let data_dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(data_dir.path().join("db")).unwrap();
    std::fs::write(data_dir.path().join("db/guard"), "").unwrap();
    let path = data_dir.path().display();
    let text = format!("{K3S_JOIN_KEYS}\nserver-data-dir: {path}");
    assert_eq!(startup("server", &text), Startup::DoesNotJoin);
    let with_cluster_init = format!("{text}\ncluster-init: true");
    assert_eq!(startup("server", &with_cluster_init), Startup::DoesNotJoin);
}

#[test]
fn an_empty_datastore_directory_or_a_joined_node_is_no_reason_to_create_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().display();
    let paths = format!("server-data-dir: {path}\nnode-data-dir: {path}");
    std::fs::create_dir(dir.path().join("db")).unwrap();
    assert_eq!(startup("up", &paths), Startup::DoesNotJoin);
    let with_token = format!("{paths}\ntoken: K10aa::a:b");
    assert_eq!(startup("up", &with_token), Startup::Refused);
    std::fs::create_dir(dir.path().join("tls")).unwrap();
    std::fs::write(dir.path().join("tls/identity.json"), "").unwrap();
    assert_eq!(startup("up", &paths), Startup::Refused);
}

#[test]
fn a_bind_address_produces_a_notice_if_the_daemon_runs_a_node() {
    for (daemon, address, is_reported) in [
        ("up", "192.0.2.1", true),
        ("node", "192.0.2.1", true),
        ("server", "192.0.2.1", false),
        ("up", "0.0.0.0", false),
    ] {
        let (command, file) = parsed(daemon, &format!("bind-address: {address}"));
        let found = hazards::ignored_bind_address(&command, &file);
        assert_eq!(found.is_some(), is_reported, "{daemon} {address}");
    }
}
