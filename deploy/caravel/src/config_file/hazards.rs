//! Handles settings that are valid, but may not do what their author intended. The worst case is a
//! server that was meant to join a cluster, and creates a second one. Such a setting is an error
//! only before the cluster is created. Later it is a warning, because the existing cluster works.
//!
//! A daemon calls three functions at its start, with the merged configuration `file`:
//!
//! 1. [`join_by_server_key`] sets `--join` from the key `server`, as k3s would.
//! 2. [`refuse_second_cluster`] fails if a new server seems meant to join, but cannot.
//! 3. [`warn`] reports the settings that have no effect.
//!
//! In Caravel, a node finds its cluster's URL in the key `server`, and a joining server finds it in
//! the key `join`. k3s uses the key `server` for both. A server and a node on one machine may share
//! the file, so the keys `server` and `token` (`args.join_token`) may be meant for either.

use super::{Merged, Setting};
use crate::cli::{Command, NodeSettings, ServerArgs};
use caravel_exporter::warnings::Warning;
use caravel_server::preflight::{has_datastore, is_founder};
use caravel_server::settings::{ClusterSettings, PodNetwork};
use serde_json::Value;
use std::net::IpAddr;

/// Copies the URLs in the key `server` to `args.join`, if this server is meant to join them.
pub fn join_by_server_key(command: &mut Command, file: &Merged) {
    let args = match command {
        Command::Server(args) => args.as_mut(),
        Command::Up(args) => &mut args.server,
        _ => return,
    };
    let Some(server_key) = file.get("server") else {
        return;
    };
    let listed = urls(&server_key.value);
    // A server that created or restored its cluster (a *founder*) never joins.
    if !args.join.is_empty() || is_founder(&args.server_data_dir, &args.etc_dir) {
        return;
    }
    let names_only_others = !listed.iter().any(|url| may_be_this_server(url, args));
    let joins = if has_been_member(args) {
        names_only_others
    } else if args.cluster_init {
        // As in k3s, the key wins over `cluster-init`, so that a copy of the first server's file
        // joins. `server-token` and the server's own `node-token` suggest the first server itself.
        names_only_others
            && mentions_token(args, file)
            && args.server_token.is_none()
            && !token_file_is_own_node_token(args)
    } else {
        // A virtual address or a name may lead to a running cluster, whoever holds it right now.
        !listed.iter().all(|url| is_this_server(url, args))
    };
    if joins {
        args.join = listed.into_iter().map(str::to_owned).collect();
    }
}

/// Whether a token is set. An empty one in the file counts, although it produces no flag.
fn mentions_token(args: &ServerArgs, file: &Merged) -> bool {
    args.join_token.is_some()
        || args.join_token_file.is_some()
        || file.get("token").or(file.get("token-file")).is_some()
}

/// Whether `token-file` is the `node-token` that this server writes itself. In that case,
/// `token-file` is meant for a node that shares the configuration file.
fn token_file_is_own_node_token(args: &ServerArgs) -> bool {
    args.join_token_file == Some(args.etc_dir.join("node-token"))
}

/// Refuses to create a cluster without `cluster-init`, if anything suggests that one exists.
pub fn refuse_second_cluster(command: &Command, file: &Merged) -> anyhow::Result<()> {
    let Some(args) = server_args(command) else {
        return Ok(());
    };
    let has_started_before = has_datastore(&args.server_data_dir) || has_been_member(args);
    if !args.join.is_empty() || args.cluster_init || has_started_before {
        return Ok(());
    }
    match sign_of_a_cluster(command, args, file) {
        Some(sign) => anyhow::bail!(
            "{sign}. To join a cluster as a server, set \"join\" to the URL of one of its servers. To create a new cluster, set \"cluster-init: true\""
        ),
        None => Ok(()),
    }
}

/// Returns the reason to believe that a new server without `--join` was meant for an existing
/// cluster. An empty or unreadable setting counts, because it may have been meant to name one.
fn sign_of_a_cluster(command: &Command, args: &ServerArgs, file: &Merged) -> Option<String> {
    if let Some(Setting {
        key, value, place, ..
    }) = file.get("server").or(file.get("join"))
    {
        return Some(if urls(value).is_empty() {
            format!("{place}: \"{key}\" is empty")
        } else {
            format!("{place}: \"{key}\" names this machine, which has no cluster yet")
        });
    }
    if let Command::Up(up) = command
        && caravel_bootstrap::joining::identity_file(&up.node.node_data_dir).exists()
    {
        let sign = "this machine is a node of a cluster, and its server would create a second one";
        return Some(sign.to_owned());
    }
    // With either setting, the token is meant for a node that shares the file.
    if args.server_token.is_some() || token_file_is_own_node_token(args) {
        return None;
    }
    let token_file = args.join_token_file.as_deref();
    match crate::daemons::join_token::read(args.join_token.as_deref(), token_file) {
        Err(error) => Some(caravel_client::describe(&error)),
        Ok(None) if !mentions_token(args, file) => None,
        Ok(token) => match token.as_deref().unwrap_or_default().trim() {
            "" => Some("--token is empty".to_owned()),
            issued if issued.starts_with("K10") => Some(
                "--token is a join token of an existing cluster, but --join is not set".to_owned(),
            ),
            _ => None,
        },
    }
}

/// Whether this server has already been a member of a cluster.
fn has_been_member(args: &ServerArgs) -> bool {
    args.etc_dir.join("peer/server.json").exists()
}

/// Raises a warning, which lasts until a restart, for each setting that has no effect.
pub fn warn(command: &Command, file: &Merged) {
    if matches!(
        command,
        Command::Server(_) | Command::Node(_) | Command::Up(_)
    ) {
        for (message, remedy) in &file.notices {
            Warning::notice(message, remedy).until_restart();
        }
    }
    if command.is_daemon() {
        for name in caravel_http::Proxies::of_process().unusable() {
            let remedy =
                "set it to the URL of an HTTP proxy, such as http://proxy.example.com:3128";
            Warning::problem(format!("{name} is not an http:// or https:// URL"), remedy)
                .until_restart();
        }
    }
    if let Some(address) = ignored_bind_address(command, file) {
        let message = format!(
            "bind-address {address} does not restrict the kubelet API, which listens on all addresses"
        );
        let remedy = "restrict \"kubelet-port\" with a firewall if necessary";
        Warning::notice(message, remedy).until_restart();
    }
    if let Command::Node(args) = command {
        warn_node(&args.settings, file);
    }
    if let Some(args) = server_args(command) {
        warn_server(args, file);
    }
}

fn warn_server(args: &ServerArgs, file: &Merged) {
    let disables_proxy_without_effect =
        |own: &ClusterSettings| own.disable_kube_proxy && own.pod_network != PodNetwork::Cni;
    if args
        .cluster
        .own_settings()
        .as_ref()
        .is_some_and(disables_proxy_without_effect)
    {
        let message = file
            .with_setting_locations("--disable-kube-proxy has no effect on the built-in network");
        Warning::notice(message, "remove it, or set \"pod-network: cni\"").until_restart();
    }
    for name in args
        .tls_san
        .iter()
        .filter(|name| !name.is_empty() && !is_hostname_or_ip(name))
    {
        let message = file.with_setting_locations(&format!(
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
    // `pod-encryption` is a server's setting. Do not warn if the node has a WireGuard key: the
    // traffic is then encrypted, and the machines probably just share one file.
    let encryption = file
        .get("pod-encryption")
        .filter(|setting| setting.value == "wireguard");
    if let Some(setting) = encryption
        && !node.node_data_dir.join("wireguard").exists()
    {
        let message = format!("{}: a node ignores \"pod-encryption\"", setting.place);
        let remedy =
            "set it on the servers. `caravel doctor --network` shows whether traffic is encrypted";
        Warning::notice(message, remedy).until_restart();
    }
    if node.node_interface.is_some() && !node.node_ip.is_empty() {
        let message =
            file.with_setting_locations("--node-interface has no effect beside --node-ip");
        Warning::notice(message, "remove one of them").until_restart();
    }
}

/// Returns the `bind-address` of a daemon that runs a node. k3s would bind the kubelet API to that
/// address too, but Caravel does not.
pub(super) fn ignored_bind_address(command: &Command, file: &Merged) -> Option<IpAddr> {
    let address: IpAddr = match command {
        Command::Up(args) => args.server.bind_address,
        Command::Node(_) => file.get("bind-address")?.value.as_str()?.parse().ok()?,
        _ => return None,
    };
    (!address.is_unspecified()).then_some(address)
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
            .filter(|url| !url.is_empty())
            .collect(),
    }
}

/// Returns the host of `url`, unless the URL has another port than this server.
fn host_at_own_port(url: &str, args: &ServerArgs) -> Option<String> {
    let address = url.strip_prefix("https://").unwrap_or(url);
    let url = url::Url::parse(&format!("https://{address}")).ok()?;
    let host = url.host_str()?.trim_matches(['[', ']']);
    let is_own_port = url.port().is_none_or(|port| port == args.https_listen_port);
    is_own_port.then(|| host.to_owned())
}

/// Whether a connection to `url` would reach this server.
fn is_this_server(url: &str, args: &ServerArgs) -> bool {
    host_at_own_port(url, args).is_some_and(|host| match host.parse::<IpAddr>() {
        Ok(ip) => args.advertise_address == Some(ip) || is_own_address(ip),
        Err(_) => host == "localhost",
    })
}

/// As [`is_this_server`], but the API's virtual address and a name like the hostname count too.
/// tls-san does not, because a joining k3s server also lists the cluster's load balancer there.
fn may_be_this_server(url: &str, args: &ServerArgs) -> bool {
    let is_shared_or_alike = |host: String| match host.parse::<IpAddr>() {
        Ok(ip) => args.cluster.api_address() == Some(ip),
        Err(_) => nix::unistd::gethostname()
            .map(|own| own.to_string_lossy().to_ascii_lowercase())
            .is_ok_and(|own| own.split('.').next() == host.split('.').next()),
    };
    is_this_server(url, args) || host_at_own_port(url, args).is_some_and(is_shared_or_alike)
}

/// Whether `ip` belongs to this machine. Trying to bind to the address would not prove that,
/// because the sysctl `ip_nonlocal_bind`, which is common with keepalived, allows any address.
fn is_own_address(ip: IpAddr) -> bool {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let mut addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|own| IpAddr::V4(own.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|own| IpAddr::V6(own.ip())))
    });
    ip.is_loopback() || ip.is_unspecified() || addresses.any(|own| own == ip)
}

fn is_hostname_or_ip(name: &str) -> bool {
    name.parse::<IpAddr>().is_ok()
        || name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._*".contains(c))
}
