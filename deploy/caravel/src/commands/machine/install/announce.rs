//! Prints the result of an installation, and the command that joins the next machine.

use crate::cli::Command;
use crate::daemons::start_report::{NodeStatus, Status};
use caravel_diagnostics::plain::plain;
use caravel_server::ServerConfig;

/// Reports that the installed daemon is running. `server` is `None` if the machine is only a node.
pub fn running(daemon: &Command, server: Option<&ServerConfig>, status: &Status) {
    // `plain` escapes the control characters in text that the daemon has reported.
    for warning in &status.warnings {
        eprintln!(
            "warning: {}: {}",
            plain(&warning.message),
            plain(&warning.remedy)
        );
    }
    match &status.node {
        Some(NodeStatus {
            name,
            not_ready: Some(reason),
            ..
        }) => {
            println!(
                "\nThis machine has joined as {name}, but is not Ready yet: {}",
                plain(reason)
            );
        }
        Some(node) if server.is_none() => {
            println!(
                "\nThis machine has joined as {}. On a server: kubectl get nodes",
                node.name
            );
        }
        _ => {}
    }
    let Some(config) = server else {
        return;
    };
    let is_node_unready = status
        .node
        .as_ref()
        .is_some_and(|node| node.not_ready.is_some());
    let headline = if is_node_unready {
        "The API server is ready"
    } else {
        "The cluster is ready"
    };
    println!(
        "\n{headline}:\n\n    kubectl --kubeconfig {} get nodes",
        config.kubeconfig_path().display()
    );
    let path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|dir| dir.join("kubectl").exists()) {
        println!(
            "\nkubectl is not installed here and is not part of Caravel: https://kubernetes.io/docs/tasks/tools/"
        );
    }
    let token = std::fs::read_to_string(config.node_token_path()).ok();
    join_commands(config, token.as_deref().map(str::trim));
    if let Command::Up(args) = daemon
        && let Some(ip) = args.node.node_external_ip.first()
    {
        let address = std::net::SocketAddr::new(*ip, config.listen.port());
        println!("\nFrom another network, join with --server=https://{address}");
    }
}

pub fn join_commands(config: &ServerConfig, token: Option<&str>) {
    if token.is_none() {
        println!("\nFor a TOKEN, run this on a running server: caravel token create");
    }
    // The token and the URL need shell quoting: the token may contain a secret that an
    // administrator chose, and an IPv6 address has brackets.
    let token = shell_word(token.unwrap_or("TOKEN"));
    let url = shell_word(&config.shared_url().unwrap_or_else(|| config.node_url()));
    println!(
        "\nTo add a node, run this as root on its machine, in the folder of the release files:\n\n    \
         CARAVEL_TOKEN={token} sh install.sh node --server={url}\n\n\
         If Caravel is installed there already:\n\n    caravel install node --server={url} --token={token}\n\n\
         To add a server, first run this here: caravel member add"
    );
}

/// Quotes `text` for a shell, if it needs that.
fn shell_word(text: &str) -> String {
    if text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || ":/.-_".contains(c))
    {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
