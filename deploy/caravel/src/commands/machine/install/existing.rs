//! Refuses an installation that contradicts the cluster or the role that this machine already has.
//!
//! A daemon ignores its join settings once it has joined, so it would not report such a conflict
//! itself.

use super::settings::Mapping;
use crate::cli::{Command, MachineRole, ServerArgs};
use crate::daemons::join_token;
use crate::daemons::node::inputs;
use caravel_auth::certificate;
use caravel_auth::join::JoinToken;
use caravel_client::{Config, Credential, connect};
use caravel_server::preflight::has_datastore;
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const LEAVE: &str = "To leave it, remove this machine from that cluster and run `caravel uninstall`, which deletes its data";

#[derive(Debug, thiserror::Error)]
pub enum Conflict {
    #[error(
        "this machine already belongs to a cluster, and the join token or URL is not of that cluster. {LEAVE}. To stay in it, remove both from the flags and the configuration"
    )]
    OtherCluster,
    #[error(
        "this machine is a node of a cluster, and its server would create a second one. To make it a server of that cluster, use `caravel member add`. {LEAVE}"
    )]
    SecondCluster,
    #[error(
        "this machine is installed as `{role}`. To change its role in the same cluster, first run `systemctl disable --now {unit}`. To start over, run `caravel uninstall`, which deletes its data"
    )]
    OtherRole {
        role: &'static str,
        unit: &'static str,
    },
}

/// Whether systemd runs this role now or after a reboot.
pub fn is_installed(role: MachineRole) -> bool {
    ["is-enabled", "is-active"].into_iter().any(|verb| {
        let output = std::process::Command::new("systemctl")
            .args([verb, role.unit()])
            .output();
        output.is_ok_and(|output| output.status.success())
    })
}

/// Refuses a role that conflicts with an installed one. `server` and `node` can share a machine,
/// but `up` needs the ports of both.
pub fn check_role(role: MachineRole) -> Result<(), Conflict> {
    let conflicting: &[MachineRole] = match role {
        MachineRole::Up => &[MachineRole::Server, MachineRole::Node],
        MachineRole::Server | MachineRole::Node => &[MachineRole::Up],
    };
    match conflicting.iter().find(|other| is_installed(**other)) {
        Some(other) => Err(Conflict::OtherRole {
            role: other.command(),
            unit: other.unit(),
        }),
        None => Ok(()),
    }
}

/// Refuses settings that would join or create a cluster other than this machine's. `added` holds
/// the settings that this installation adds to the configuration file.
///
/// A cluster is recognized by its CA. A machine has one stored CA for its server and one for its
/// node, once these have joined. The join token or the join URLs must match each stored CA.
pub async fn check_cluster(daemon: &Command, added: &Mapping) -> anyhow::Result<()> {
    let (server, node) = match daemon {
        Command::Server(args) => (Some(args.as_ref()), None),
        Command::Up(args) => (Some(&args.server), Some(&args.node)),
        Command::Node(args) => (None, Some(&args.settings)),
        _ => return Ok(()),
    };
    let (urls, token) = join_settings(daemon);
    let node_ca = match node {
        Some(args) => inputs::identity(args)?.map(|identity| identity.ca),
        None => None,
    };
    // The node has joined a cluster, but the server has neither data nor a URL to join at.
    let creates_second_cluster = node_ca.is_some()
        && urls.is_empty()
        && server.is_some_and(|args| !has_datastore(&args.server_data_dir));
    if creates_second_cluster {
        return Err(Conflict::SecondCluster.into());
    }
    // A "chosen" token is a secret that the administrator made up. It has no CA hash, so without a
    // URL it identifies no cluster that could conflict.
    if urls.is_empty() && token.as_ref().is_some_and(JoinToken::is_chosen) {
        return Ok(());
    }
    let has_new_join_settings = ["server", "join", "token", "token-file"]
        .iter()
        .any(|key| added.contains_key(*key));
    // Join settings that are left from the first start may name a removed server or a rotated CA.
    // Such old settings are checked only if they include a token and one of their servers is
    // listening.
    if !has_new_join_settings && (token.is_none() || !is_any_listening(urls).await) {
        return Ok(());
    }
    let stored_cas = [server.and_then(server_ca), node_ca];
    for ca in stored_cas.into_iter().flatten() {
        let token_names_ca = token
            .as_ref()
            .is_some_and(|token| certificate::hashes(&ca).contains(&token.ca_hash));
        // A token with a different CA hash may still belong to this cluster, if the CA was rotated.
        // So also check whether this machine's CA signed the certificate of one of the servers.
        if !token_names_ca && !has_signed_any(ca, urls).await {
            return Err(Conflict::OtherCluster.into());
        }
    }
    Ok(())
}

/// The URLs at which `daemon` joins, and its token if that is readable and valid.
pub fn join_settings(daemon: &Command) -> (&[String], Option<JoinToken>) {
    let (urls, token, file) = match daemon {
        Command::Node(args) => (&args.server, &args.token, &args.token_file),
        Command::Server(args) => (&args.join, &args.join_token, &args.join_token_file),
        Command::Up(args) => {
            let args = &args.server;
            (&args.join, &args.join_token, &args.join_token_file)
        }
        _ => return (&[], None),
    };
    let text = join_token::read(token.as_deref(), file.as_deref());
    let token = text.ok().flatten();
    (
        urls.as_slice(),
        token.and_then(|text| JoinToken::from_setting(&text).ok()),
    )
}

/// Returns the CA of the server's cluster. Returns `None` if the server has no datastore, and so
/// will join again. Also returns `None` for a server that was restored from a backup, which has no
/// CA file until it starts.
fn server_ca(args: &ServerArgs) -> Option<String> {
    let ca = std::fs::read_to_string(args.etc_dir.join("peer/ca.pem"));
    ca.ok().filter(|_| has_datastore(&args.server_data_dir))
}

async fn is_any_listening(urls: &[String]) -> bool {
    let addresses = urls.iter().filter_map(|url| connect::authority(url).ok());
    let probes = addresses
        .map(|address| tokio::time::timeout(PROBE_TIMEOUT, caravel_host::net::connect(address)));
    let results = futures::future::join_all(probes).await;
    results.iter().any(|result| matches!(result, Ok(Ok(_))))
}

/// Whether a server at one of `urls` has a certificate that `ca` signed.
async fn has_signed_any(ca: String, urls: &[String]) -> bool {
    let config = Config {
        servers: urls.to_vec(),
        ca,
        credential: Credential::Anonymous,
        namespace: None,
    };
    let probes = urls
        .iter()
        .map(|url| tokio::time::timeout(PROBE_TIMEOUT, connect::tls(&config, url)));
    let results = futures::future::join_all(probes).await;
    results.iter().any(|result| matches!(result, Ok(Ok(_))))
}
