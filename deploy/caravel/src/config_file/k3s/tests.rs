//! Tests the translation of k3s's settings to Caravel's flags. The translation is defined by the
//! table in `docs/reference/k3s.md`.

use super::table::{ALIAS_SCOPE, Fate, ROWS, Row, TOP_LEVEL_SCOPE, row_for_name};
use super::variables;
use crate::cli::Cli;
use crate::config_file::{Merged, daemons, find_flag, merge};
use clap::{CommandFactory as _, Parser as _};
use std::ffi::OsString;

/// Merges a command line with the text of a configuration file that is named `c`.
fn try_merge(line: &str, file_text: &str) -> Result<Merged, String> {
    let words = ["caravel", "--config=c"].into_iter().chain(line.split(' '));
    let args = words.map(OsString::from).collect();
    let is_variable_set = |_: &str| false;
    let merged = merge(args, &Cli::command(), &is_variable_set, &|_path| {
        Ok(file_text.to_owned())
    });
    merged.map_err(|error| error.to_string())
}

/// Returns the daemon's flags for a command line and a configuration file, and checks that they
/// parse.
fn flags(line: &str, file_text: &str) -> String {
    let merged = try_merge(line, file_text).unwrap();
    Cli::try_parse_from(&merged.args).unwrap();
    let [_program, _config, _subcommand, daemon_args @ ..] = &merged.args[..] else {
        panic!("the subcommand is missing");
    };
    Vec::from_iter(daemon_args.iter().map(|arg| arg.display().to_string())).join(" ")
}

fn is_caravel_flag(cli: &clap::Command, key: &str) -> bool {
    let mut commands = daemons(cli).chain([cli]);
    commands.any(|command| find_flag(command, key).is_some())
}

/// Whether the row's `Fate`, which says how the setting `name` is translated, is possible with
/// Caravel's flags.
fn is_consistent(cli: &clap::Command, row: &Row, name: &str) -> bool {
    // The scope says where the setting appears: as an environment variable or short flag (an
    // alias), as a top-level key, or as an entry in the value of a key such as `kubelet-arg`.
    let scope = row.scopes[0];
    let (target_key, _) = row.target();
    // An alias stands for the key `target_key`. That key needs a row, unless it is only a flag.
    if scope == ALIAS_SCOPE {
        let is_only_a_flag = ["config", "cluster-reset"].contains(&target_key);
        return is_only_a_flag || row_for_name(TOP_LEVEL_SCOPE, target_key).is_some();
    }
    // If Caravel has a flag with the key's name, the row must say that the key stays the same.
    if scope == TOP_LEVEL_SCOPE && is_caravel_flag(cli, name) {
        return row.fate == Fate::Same;
    }
    match row.fate {
        // Caravel must have a flag of this name. The exceptions are an entry of `disable`, which
        // names a component, and a wildcard, which names no single flag.
        Fate::Same => scope == "disable" || name.ends_with('*') || is_caravel_flag(cli, name),
        Fate::Mapped => is_caravel_flag(cli, target_key),
        // The key's entries need a catch-all row, or an unknown entry would be dropped silently.
        Fate::Entries => row_for_name(name, "unknown").is_some(),
        // These rows must have an explanation.
        Fate::Converted | Fate::Harmless | Fate::Refused => !row.text.is_empty(),
    }
}

#[test]
fn the_table_agrees_with_the_flags() {
    let cli = Cli::command();
    let page = include_str!("../../../../../docs/reference/k3s.md");
    let lines = page.lines().filter(|line| line.starts_with("| `"));
    // `ROWS` is parsed from that page, and leaves out any line that does not parse.
    assert_eq!(lines.count(), ROWS.len(), "a row has an unknown fate");
    for row in ROWS.iter() {
        for pattern in &row.patterns {
            // A pattern is `name` or `name=value`.
            let name = pattern.split('=').next().unwrap();
            assert!(
                is_consistent(&cli, row, name),
                "{} {pattern}",
                row.scopes[0]
            );
        }
    }
}

#[test]
fn keys_become_their_equivalents() {
    #[rustfmt::skip] // a table
    let cases = [
        // Caravel has no component `runtimes` to disable.
        ("disable: [traefik, servicelb, coredns, runtimes]", "--disable=traefik --disable=servicelb --disable=coredns"),
        ("disable: runtimes, local-storage", "--disable=local-storage"),
        ("flannel-backend: none\ndisable-kube-proxy: true", "--pod-network=cni --disable-kube-proxy"),
        ("flannel-backend: wireguard-native", "--pod-encryption=wireguard"),
        ("write-kubeconfig-mode: 0644\ncluster-dns: 10.43.0.10", "--write-kubeconfig-mode=0644 --cluster-dns=10.43.0.10"),
        // Empty values and switches that are off set nothing. k3s ignores `disable-servicelb` too.
        ("node-external-ip: ''\ncluster-dns: ''\ndisable-servicelb: true", ""),
        ("selinux: false\ndocker: no\ndatastore-endpoint: ''", ""),
        // The interval is the shortest time between two runs: four hours, from 20:00 to 0:00.
        ("etcd-snapshot-schedule-cron: 0 */5 * * *", "--snapshot-interval=14400s"),
        ("etcd-s3: true\netcd-s3-insecure: true\netcd-s3-endpoint: s3:9000", "--s3-endpoint=http://s3:9000"),
        // The S3 keys have no effect without `etcd-s3: true`.
        ("etcd-s3-bucket: unused\netcd-s3-secret-key: unused", ""),
        ("node-label: a=1\nkubelet-arg: ['node-labels=b=2,c=3', --max-pods=250]", "--node-label=a=1 --node-label=b=2 --node-label=c=3 --max-pods=250"),
        // `bind-address` and `NodeRestriction` are accepted, but need no flag.
        ("kube-controller-manager-arg: [bind-address=0.0.0.0, terminated-pod-gc-threshold=10]", "--terminated-pod-gc-threshold=10"),
        ("kube-apiserver-arg: enable-admission-plugins=NodeRestriction,DenyServiceExternalIPs", "--enable-admission-plugins=DenyServiceExternalIPs"),
    ];
    for (text, expected) in cases {
        assert_eq!(flags("up", text), expected, "{text}");
    }
    // A node ignores the keys that only servers use, even those that a server would refuse.
    assert_eq!(
        flags("node", "flannel-backend: ipsec\ndatastore-endpoint: x"),
        ""
    );
}

#[test]
fn flags_become_their_equivalents_and_override_the_file() {
    #[rustfmt::skip] // a table
    let cases = [
        // The columns are the command line, the configuration file, and the resulting flags.
        ("up --flannel-backend none --secrets-encryption -t secret", "flannel-backend: vxlan", "--pod-network=cni --token secret"),
        ("up -s=https://a:6443 -v 2", "", "--join=https://a:6443"),
        ("node -s https://a:6443 --pod-max-pids -1", "", "--server https://a:6443 --pod-max-pids -1"),
        ("up --cluster-init=false --embedded-registry=true", "cluster-init: true", "--embedded-registry"),
        // The entries of `kubelet-arg` add up, and those of the command line come last.
        ("up --kubelet-arg max-pods=2 --kubelet-arg=port=1", "kubelet-arg: max-pods=1", "--max-pods=1 --max-pods=2 --kubelet-port=1"),
        ("up --disable runtimes,coredns --disable traefik", "", "--disable=coredns --disable traefik"),
        ("up --max-pods=2", "kubelet-arg: max-pods=1", "--max-pods=2"),
    ];
    for (line, text, expected) in cases {
        assert_eq!(flags(line, text), expected, "{line}");
    }
}

#[test]
fn unsupported_settings_are_refused_by_name_without_their_secrets() {
    #[rustfmt::skip] // a table
    let cases = [
        ("selinux: true", "selinux"),
        ("tls-san-security: false", "tls-san-security=false"),
        ("flannel-backend: ipsec", "flannel-backend"),
        ("vpn-auth: name=tailscale,joinKey=hunter2", "vpn-auth"),
        ("kubelet-arg: [seccomp-default]", "kubelet-arg seccomp-default"),
        ("kubelet-arg: [{max-pods: 1}]", "kubelet-arg"),
        ("kubelet-arg: [config=/nonexistent]", "kubelet-arg config"),
        ("kube-proxy-arg: [nodeport-addresses=10.0.0.0/8]", "kube-proxy-arg nodeport-addresses"),
        ("kube-apiserver-arg: [anonymous-auth=false]", "kube-apiserver-arg anonymous-auth"),
        ("kube-apiserver-arg: [tls-min-version=VersionTLS13]", "kube-apiserver-arg tls-min-version"),
        ("kube-apiserver-arg: [of-a-later-release=hunter2]", "kube-apiserver-arg of-a-later-release"),
        ("kube-apiserver-arg: ['enable-admission-plugins=PodSecurity,AlwaysPullImages']", "kube-apiserver-arg enable-admission-plugins AlwaysPullImages"),
    ];
    for (text, subject) in cases {
        let error = try_merge("up", text).unwrap_err();
        // `c:1` is the configuration file's name and line. `hunter2` stands for a secret.
        let start = format!("c:1: k3s's {subject} is not supported: ");
        assert!(
            error.starts_with(&start) && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn a_setting_without_effect_produces_a_notice() {
    let text = "secrets-encryption: true\nkubelet-arg: [feature-gates=ImageVolume=true]";
    let notices = try_merge("up", text).unwrap().notices;
    let expected = [
        "c:1: k3s's secrets-encryption has no effect",
        "c:2: k3s's kubelet-arg feature-gates ImageVolume=true has no effect",
    ];
    assert_eq!(
        Vec::from_iter(notices.iter().map(|(message, _)| message)),
        expected
    );
}

#[test]
fn a_kubelet_configuration_file_is_translated() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "kind: KubeletConfiguration\nevictionHard: {memory.available: 1Gi}\nmaxPods: 250";
    std::fs::write(file.path(), text).unwrap();
    assert_eq!(
        flags(
            "node",
            &format!("kubelet-arg: config={}", file.path().display())
        ),
        "--eviction-hard=memory.available<1Gi --max-pods=250"
    );
}

#[test]
fn any_other_source_overrides_a_k3s_variable() {
    let lookup = |name: &str| match name {
        "K3S_URL" | "K3S_TOKEN" | "K3S_AGENT_TOKEN" | "K3S_AGENT_TOKEN_FILE" => {
            Some("x".to_owned())
        }
        "K3S_NODE_NAME" => Some(String::new()),
        "K3S_CLUSTER_INIT" => Some("true".to_owned()),
        "K3S_CLUSTER_RESET" => Some("false".to_owned()),
        _ => None,
    };
    // `token-file` and `join` are already set. They override `K3S_TOKEN` and `K3S_CLUSTER_INIT`.
    let is_set = |key: &str| key == "token-file" || key == "join";
    let settings = variables(&lookup, &is_set);
    let keys = Vec::from_iter(settings.iter().map(|setting| setting.key.as_str()));
    // `K3S_URL` becomes `server`, and `K3S_AGENT_TOKEN` wins over its `_FILE` variant. An empty
    // value and a switch that is off set nothing.
    assert_eq!(keys, ["server", "agent-token"]);
}
