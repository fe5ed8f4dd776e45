//! `caravel up`: runs a server and a node on this machine, in one process. The node joins with a
//! token, like any other node.

use crate::cli::UpArgs;
use crate::{daemons::node, daemons::server};
use anyhow::Context as _;
use caravel_agent::{DaemonState, Drain};
use caravel_auth::join::JoinToken;
use caravel_bootstrap::address::of_interface;
use caravel_bootstrap::{control_plane_label, joining, signals};
use caravel_client::{Kubeconfig, connect, describe};
use caravel_exporter::warnings::Warning;
use caravel_supervisor::Component;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const WARN_EVERY: Duration = Duration::from_secs(60);

/// Builds the server's configuration, including the settings that follow from the node's flags.
pub async fn server_config(args: &UpArgs) -> anyhow::Result<caravel_server::ServerConfig> {
    let mut args = args.clone();
    let is_address_detected = server::detects_address(&args.server);
    // Unless a flag sets the server's address, take it from the node's network interface.
    if let Some(name) = args.node.node_interface.as_deref()
        && is_address_detected
    {
        // The address must be of the cluster's primary IP family, which only the built
        // configuration shows. Building needs an address, so build once with a provisional one.
        args.server.advertise_address = Some(of_interface(name, false).await?);
        let services = server::config(args.server.clone())?.cluster.service_cidr;
        let address = of_interface(name, services.primary().addr().is_ipv6()).await?;
        args.server.advertise_address = Some(address);
    }
    // Nodes outside this network connect to the external IPs, so the certificate must name them.
    (args.server.tls_san).extend(args.node.node_external_ip.iter().map(ToString::to_string));
    if args.server.bind_address.is_unspecified()
        && args.node.node_external_ip.iter().any(IpAddr::is_ipv6)
    {
        args.server.bind_address = Ipv6Addr::UNSPECIFIED.into();
    }
    let mut config = server::start_config(args.server)?;
    // The server creates a join token only if the node needs one. The node reports a damaged file.
    let identity = joining::stored(&joining::directory(&args.node.node_data_dir));
    let ca = identity.ok().flatten().map(|identity| identity.ca);
    config.ca_of_node_beside = Some(ca.unwrap_or_default());
    Ok(config)
}

/// Runs the server and the node concurrently, until the token `shutdown` is cancelled and both have
/// exited. The node first waits for the server, and reads the join token that the server writes.
pub async fn run(mut args: UpArgs, state: DaemonState) -> anyhow::Result<()> {
    let config = server_config(&args).await?;
    let detected_address = server::detects_address(&args.server).then_some(config.advertise);
    if let Some(message) = node_ip_mismatch(detected_address, &args.node.node_ip) {
        let remedy =
            "set \"advertise-address\" to the address at which other machines reach this server";
        Warning::notice(message, remedy).until_restart();
    }
    let interface = args.node.node_interface.clone();
    // The embedded registry must be on both in this server's own flags and in the cluster's
    // settings, which may be inherited from other servers.
    let own_settings = args.server.cluster.own_settings();
    args.node.embedded_registry =
        own_settings.is_some_and(|own| own.embedded_registry) && config.cluster.embedded_registry;
    let kubeconfig = config.kubeconfig_path();
    let node_url = config.node_url();
    let token_file = config.node_token_path();
    let local_url = config.local_url();
    let shutdown = CancellationToken::new();
    // If the machine shuts down, `drain` stops the node's pods before `shutdown` is cancelled, so
    // the server stays up meanwhile.
    let drain = Drain::new(args.node.shutdown_grace_period);
    signals::cancel_after(
        crate::daemons::shutdown::requested(drain.clone()),
        shutdown.clone(),
    );
    let run_node = async {
        let token = tokio::select! {
            token = wait_for_join_token(&kubeconfig, &local_url, &token_file) => token?,
            () = shutdown.cancelled() => return Ok(()),
        };
        tracing::info!("kubectl --kubeconfig {} get nodes", kubeconfig.display());
        let name = node::inputs::name(&args.node)?;
        let identity = joining::identity_file(&args.node.node_data_dir);
        let labeller = control_plane_labeller(kubeconfig, local_url, name, identity);
        let urls = [node_url];
        let joined_node = Box::pin(node::join_and_run(
            args.node,
            &urls,
            token,
            drain,
            &state,
            shutdown.clone(),
        ));
        // An auxiliary component does not count towards the node's readiness.
        node::supervise_during(vec![labeller.auxiliary()], &state.statuses, joined_node).await
    };
    // If the server or the node exits, the other shuts down too.
    let run_both = async {
        let (server_result, node_result) = tokio::join!(
            async {
                let result = Box::pin(crate::daemons::api_address::run_server(
                    config,
                    shutdown.clone(),
                ))
                .await;
                shutdown.cancel();
                result
            },
            async {
                let result = Box::pin(run_node).await;
                shutdown.cancel();
                result
            }
        );
        server_result.context("the server")?;
        node_result.context("the node")
    };
    // If the detected address changes, the program restarts.
    caravel_bootstrap::address::restart_on_address_change(
        detected_address,
        interface.as_deref(),
        shutdown.clone(),
        run_both,
    )
    .await
}

/// Returns the background task that labels the Node as a control-plane node.
fn control_plane_labeller(
    kubeconfig: PathBuf,
    server_url: String,
    node_name: String,
    identity_file: PathBuf,
) -> Component {
    // Each restart of the task gets a clone of these inputs.
    let inputs = (kubeconfig, server_url, node_name, identity_file);
    Component::restarting(
        "control-plane-label",
        inputs,
        |(kubeconfig, server_url, node_name, identity_file)| async move {
            Box::pin(control_plane_label::run(
                &kubeconfig,
                &server_url,
                &node_name,
                &identity_file,
            ))
            .await
        },
    )
}

/// Returns a warning if the server advertises a `detected` address that is not its `node-ip`. k3s
/// would advertise `node-ip`. Caravel does not, because earlier releases advertised the detected
/// address, and other machines may depend on it.
fn node_ip_mismatch(detected: Option<IpAddr>, node_ips: &[IpAddr]) -> Option<String> {
    let node_ip = node_ips.first()?;
    let detected = detected.filter(|address| !node_ips.contains(address))?;
    Some(format!(
        "this server advertises {detected}, and not its node-ip {node_ip}"
    ))
}

/// Waits until this machine's server responds at `url`, and then reads the join token that the
/// server has written to `token_file`, if the node needs one.
async fn wait_for_join_token(
    kubeconfig: &Path,
    url: &str,
    token_file: &Path,
) -> anyhow::Result<Option<JoinToken>> {
    let cause = tokio::sync::watch::Sender::new("it has not responded".to_owned());
    let wait = async {
        while let Err(error) = ready(kubeconfig, url).await {
            cause.send_replace(describe(&error));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    // There is no timeout, because a slow machine would then restart forever. If the server fails,
    // the caller cancels this wait.
    let mut wait = std::pin::pin!(wait);
    while tokio::time::timeout(WARN_EVERY, &mut wait).await.is_err() {
        let cause = cause.borrow().clone();
        tracing::warn!("the node still waits for this machine's server: {cause}");
    }
    match std::fs::read_to_string(token_file) {
        Ok(text) => Ok(text.parse().ok()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", token_file.display())),
    }
}

/// Checks that this machine's own server, at `url`, responds.
async fn ready(path: &Path, url: &str) -> anyhow::Result<()> {
    let kubeconfig = Kubeconfig::parse(&std::fs::read_to_string(path)?)?;
    connect::connect(&kubeconfig.at(url).config())
        .await?
        .apiserver_version()
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_detected_address_that_differs_from_node_ip_is_reported() {
        let [one, other] = [1, 2].map(|host| IpAddr::from([192, 0, 2, host]));
        assert!(node_ip_mismatch(Some(one), &[other]).is_some());
        assert_eq!(node_ip_mismatch(Some(one), &[other, one]), None);
        assert_eq!(node_ip_mismatch(Some(one), &[]), None);
        assert_eq!(node_ip_mismatch(None, &[other]), None);
    }
}
