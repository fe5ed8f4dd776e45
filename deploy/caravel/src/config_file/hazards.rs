//! Settings that parse, but do something other than what their author most likely means.
//!
//! Only a server that is about to create a cluster is refused. Everywhere else the hazard is a warning, since that cluster works.

use super::{Merged, Setting};
use crate::cli::{Command, NodeSettings, ServerArgs};
use caravel_exporter::warnings::Warning;
use serde_json::Value;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

/// Refuses a k3s-style configuration for a joining server. k3s joins a server with `server` and
/// `token`. In Caravel those are a node's keys, so the server would create a second cluster.
pub fn refuse_second_cluster(command: &Command, file: &Merged) -> anyhow::Result<()> {
    let Some(args) = server_args(command) else {
        return Ok(());
    };
    let has_state =
        args.server_data_dir.join("db").exists() || args.etc_dir.join("peer/server.json").exists();
    if has_state || args.cluster_init || args.server_token.is_some() || !args.join.is_empty() {
        return Ok(());
    }
    let remedy = "To join that cluster as a server, set \"join\" to its URL. To create a new cluster, set \"cluster-init: true\"";
    let file_token = args
        .join_token_file
        .as_ref()
        .and_then(|path| std::fs::read_to_string(path).ok());
    let token = args.join_token.clone().or(file_token);
    match (file.get("server"), token) {
        // A node on this machine may share the file.
        (Some(server), _)
            if urls(&server.value)
                .iter()
                .any(|url| is_this_server(url, args)) =>
        {
            Ok(())
        }
        (Some(server), Some(_)) => anyhow::bail!(
            "{}: \"server\" and a token name another cluster, but a server ignores \"server\". {remedy}",
            server.place
        ),
        (None, Some(token)) if token.trim().starts_with("K10") => anyhow::bail!(
            "--token is a join token of an existing cluster, but --join is not set. {remedy}"
        ),
        _ => Ok(()),
    }
}

/// Raises a warning, which lasts until a restart, for each setting that has no effect.
pub fn warn(command: &Command, path: &Path, file: &Merged) {
    let drop_ins = path.with_added_extension("d");
    let reads_file = matches!(
        command,
        Command::Server(_) | Command::Node(_) | Command::Up(_)
    );
    if reads_file
        && drop_ins
            .read_dir()
            .is_ok_and(|mut files| files.next().is_some())
    {
        let message = format!("the files in {} are not read", drop_ins.display());
        Warning::notice(
            message,
            format!("move their settings into {}", path.display()),
        )
        .until_restart();
    }
    if command.is_daemon() {
        for name in caravel_http::Proxies::of_process().unusable() {
            let remedy =
                "set it to the URL of an HTTP proxy, such as http://proxy.example.com:3128";
            Warning::problem(format!("{name} is not an http:// or https:// URL"), remedy)
                .until_restart();
        }
    }
    if let Command::Node(args) = command {
        warn_node(&args.settings, file);
    }
    let Some(args) = server_args(command) else {
        return;
    };
    let server = file.get("server");
    let is_elsewhere = |server: &&Setting| {
        args.join.is_empty()
            && !urls(&server.value)
                .iter()
                .any(|url| is_this_server(url, args))
    };
    if let Some(server) = server.filter(is_elsewhere).filter(|_| !args.cluster_init) {
        let message = format!(
            "{}: a server ignores \"server\", and without \"join\" this one has created a cluster of its own",
            server.place
        );
        let remedy = "if that is intended, set \"cluster-init: true\". Otherwise uninstall this server, and install it again with \"join\"";
        Warning::notice(message, remedy).until_restart();
    }
    let is_shared_secret = args
        .join_token
        .as_ref()
        .is_some_and(|token| !token.starts_with("K10"));
    if is_shared_secret && args.join.is_empty() && server.is_none() {
        let message = file.locate("--token has no effect without --join");
        Warning::notice(
            message,
            "remove it. For a fixed join token, as k3s has it, set \"server-token\" to ID:SECRET",
        )
        .until_restart();
    }
    for name in args
        .tls_san
        .iter()
        .filter(|name| !name.is_empty() && !is_host(name))
    {
        let message = file.locate(&format!(
            "tls-san {name:?} is not a hostname or an IP address, so no client matches it"
        ));
        Warning::notice(
            message,
            "list names without a scheme or a port, separated by commas",
        )
        .until_restart();
    }
}

fn warn_node(node: &NodeSettings, file: &Merged) {
    // A file that all machines share also has this setting. Then it is in effect and the node has a
    // WireGuard key, so there is no warning.
    let encryption = file
        .get("pod-encryption")
        .filter(|setting| setting.value == "wireguard");
    if let Some(setting) = encryption.filter(|_| !node.node_data_dir.join("wireguard").exists()) {
        let message = format!("{}: a node ignores \"pod-encryption\"", setting.place);
        let remedy =
            "set it on the servers. `caravel doctor --network` shows whether traffic is encrypted";
        Warning::notice(message, remedy).until_restart();
    }
    if node.node_interface.is_some() && !node.node_ip.is_empty() {
        let message = file.locate("--node-interface has no effect beside --node-ip");
        Warning::notice(message, "remove one of them").until_restart();
    }
}

fn server_args(command: &Command) -> Option<&ServerArgs> {
    match command {
        Command::Server(args) => Some(args),
        Command::Up(args) => Some(&args.server),
        _ => None,
    }
}

fn urls(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(items) => items.iter().flat_map(urls).collect(),
        other => other
            .as_str()
            .unwrap_or_default()
            .split(',')
            .map(str::trim)
            .collect(),
    }
}

fn is_this_server(url: &str, args: &ServerArgs) -> bool {
    let address = url.strip_prefix("https://").unwrap_or(url);
    let Ok(url) = url::Url::parse(&format!("https://{address}")) else {
        return false;
    };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    // tls-san is not consulted, because a joining k3s server also lists the cluster's load balancer
    // there.
    let is_local = match host.parse::<IpAddr>() {
        Ok(ip) => {
            args.api_address == Some(ip)
                || args.advertise_address == Some(ip)
                || UdpSocket::bind((ip, 0)).is_ok()
        }
        Err(_) => {
            host == "localhost"
                || nix::unistd::gethostname()
                    .map(|own| own.to_string_lossy().to_ascii_lowercase())
                    .is_ok_and(|own| own.split('.').next() == host.split('.').next())
        }
    };
    is_local && url.port().is_none_or(|port| port == args.https_listen_port)
}

fn is_host(name: &str) -> bool {
    name.parse::<IpAddr>().is_ok()
        || name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._*".contains(c))
}
