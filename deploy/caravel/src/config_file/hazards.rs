//! Handles settings that are valid, but may not do what their author intended. The worst case is a
//! server that was meant to join a cluster, and creates a second one. Such a setting is an error
//! only before the cluster is created. Later it is a warning, because the existing cluster works.
//!
//! A daemon calls three functions at its start, with the merged configuration `file`:
//!
//! 1. [`join_by_server_key`] sets `--join` from the key `server`, as k3s would.
//! 2. [`refuse_second_cluster`] fails if a new server has a cluster's token, but not its URL.
//! 3. [`warn`] reports the settings that have no effect.
//!
//! In Caravel, a node finds its cluster's URL in the key `server`, and a joining server finds it in
//! the key `join`. k3s uses the key `server` for both. A server and a node on one machine may share
//! the file, so the keys `server` and `token` (`args.join_token`) may be meant for either.

use super::{Merged, Setting};
use crate::cli::{Command, NodeSettings, ServerArgs};
use caravel_exporter::warnings::Warning;
use caravel_server::preflight::{is_founder, is_from_early_release};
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
    if !names_only_other_machines(server_key, args) {
        return;
    }
    // A server that created or restored its cluster (a *founder*) never joins. A server that has
    // joined before joins again.
    if !is_founder(&args.server_data_dir, &args.etc_dir)
        && (has_been_member(args) || means_to_join(args))
    {
        args.join = urls(&server_key.value)
            .into_iter()
            .map(str::to_owned)
            .collect();
    }
}

/// Whether a new server whose key `server` names another machine is meant to join that machine.
///
/// ```text
/// other settings                         without cluster-init   with cluster-init
/// server-token is set                    creates a cluster      creates a cluster
/// the token was chosen by the user       joins                  joins
/// the token was issued by a cluster      joins                  creates a cluster
/// token-file is missing                  joins                  creates a cluster
/// token-file is its missing node-token   creates a cluster      creates a cluster
/// no token is set                        creates a cluster      creates a cluster
/// ```
fn means_to_join(args: &ServerArgs) -> bool {
    // `server-token` sets the secret with which this server admits other machines, which suggests
    // that it is the first server.
    if args.server_token.is_some() {
        return false;
    }
    match read_join_token(args) {
        // As in k3s, a secret that the user chose wins over `cluster-init`. An issued token does
        // not: the file may date from Caravel 0.5.0, in which `cluster-init` won.
        Some(token) => !args.cluster_init || !is_issued_by_cluster(&token),
        // A missing token file may be written later, so the server is meant to join. It fails to
        // start until the file exists.
        None => {
            !args.cluster_init
                && args.join_token_file.is_some()
                && !token_file_is_own_node_token(args)
        }
    }
}

/// Whether `token-file` is the `node-token` that this server writes itself. In that case,
/// `token-file` is meant for a node that shares the configuration file.
fn token_file_is_own_node_token(args: &ServerArgs) -> bool {
    args.join_token_file == Some(args.etc_dir.join("node-token"))
}

/// Refuses a new server that has the token of an existing cluster, but no URL to join it at.
pub fn refuse_second_cluster(command: &Command, file: &Merged) -> anyhow::Result<()> {
    let Some(args) = server_args(command) else {
        return Ok(());
    };
    // If the key `server` is set, the token may belong to a node on this machine that shares the
    // file.
    let has_url = !args.join.is_empty() || file.get("server").is_some();
    let means_to_create = args.cluster_init || args.server_token.is_some();
    if has_url || has_started_before(args) || means_to_create {
        return Ok(());
    }
    anyhow::ensure!(
        read_join_token(args).is_none_or(|token| !is_issued_by_cluster(&token)),
        "--token is a join token of an existing cluster, but --join is not set. To join that cluster as a server, set \"join\" to its URL. To create a new cluster, set \"cluster-init: true\""
    );
    Ok(())
}

fn has_started_before(args: &ServerArgs) -> bool {
    args.server_data_dir.join("db").exists() || has_been_member(args)
}

/// Whether this server has already been a member of a cluster.
fn has_been_member(args: &ServerArgs) -> bool {
    args.etc_dir.join("peer/server.json").exists()
}

fn is_issued_by_cluster(token: &str) -> bool {
    token.starts_with("K10")
}

/// Returns the join token, from its flag or else from its file.
fn read_join_token(args: &ServerArgs) -> Option<String> {
    let from_file = || std::fs::read_to_string(args.join_token_file.as_ref()?).ok();
    let text = args.join_token.clone().or_else(from_file)?;
    Some(text.trim().to_owned())
}

/// Whether the key `server` names only other machines, and the key `join` is not set.
fn names_only_other_machines(server_key: &Setting, args: &ServerArgs) -> bool {
    let mut listed = urls(&server_key.value);
    listed.retain(|url| !url.is_empty());
    args.join.is_empty()
        && !listed.is_empty()
        && !listed.iter().any(|url| is_this_server(url, args))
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
    if let Some(server_key) = ignored_server_key(args, file) {
        let message = format!(
            "{}: this server ignores \"server\", and has created a cluster of its own",
            server_key.place
        );
        let remedy = "if that is intended, remove the key. Otherwise uninstall this server, and install it again with \"join\" and without \"cluster-init\"";
        Warning::notice(message, remedy).until_restart();
    }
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

/// Returns the key `server` if this server has a cluster of its own, or is about to create one, but
/// was probably meant to join the machine in that key.
pub(super) fn ignored_server_key<'a>(args: &ServerArgs, file: &'a Merged) -> Option<&'a Setting> {
    let may_be_mistake = if has_started_before(args) {
        // Release 0.5.0 and earlier ignored the key and created a cluster, so a server that first
        // started on such a release may have done so by mistake. On other servers, the key was
        // added after the first start, as k3s playbooks do, which is harmless.
        !args.cluster_init && is_from_early_release(&args.etc_dir)
    } else {
        // At the first start, the key is harmless only if it is clearly meant for a node that
        // shares the file.
        let is_for_local_node = args.cluster_init && token_file_is_own_node_token(args);
        !is_for_local_node
    };
    let server_key = file.get("server")?;
    (may_be_mistake && names_only_other_machines(server_key, args)).then_some(server_key)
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
            .collect(),
    }
}

/// Whether `url` has an address or the hostname of this machine, and this server's port if any.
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
            args.cluster.api_address() == Some(ip)
                || args.advertise_address == Some(ip)
                || is_own_address(ip)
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
