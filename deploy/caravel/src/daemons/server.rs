//! `caravel server`: builds a server's configuration from the flags, and runs the server.

use crate::cli::ServerArgs;
use anyhow::Context as _;
use caravel_bootstrap::address::own_address;
use caravel_bootstrap::signals;
use caravel_server::ServerConfig;
use std::net::SocketAddr;
use tokio_util::sync::CancellationToken;

/// Runs the server until `end` completes. If the server's detected address changes, the program
/// restarts.
pub async fn run(
    args: ServerArgs,
    end: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    let is_address_detected = detects_address(&args);
    let config = start_config(args)?;
    let detected = is_address_detected.then_some(config.advertise);
    let shutdown = CancellationToken::new();
    signals::cancel_after(end, shutdown.clone());
    let server = crate::daemons::api_address::run_server(config, shutdown.clone());
    caravel_bootstrap::address::restart_on_address_change(detected, None, shutdown, server).await
}

/// Whether the server detects its address, because no flag sets it.
pub fn detects_address(args: &ServerArgs) -> bool {
    args.advertise_address.is_none() && args.bind_address.is_unspecified()
}

fn join_token(args: &ServerArgs) -> anyhow::Result<Option<String>> {
    super::join_token::read(args.join_token.as_deref(), args.join_token_file.as_deref())
}

fn agent_token(args: &ServerArgs) -> anyhow::Result<Option<String>> {
    super::join_token::read(
        args.agent_token.as_deref(),
        args.agent_token_file.as_deref(),
    )
}

/// Like [`config`], but fails if `agent-token-file` is unreadable. It also fails if `token-file` is
/// unreadable and the server has not joined the cluster yet.
pub fn start_config(args: ServerArgs) -> anyhow::Result<ServerConfig> {
    // The tokens are read here only for their errors, which `config` ignores.
    agent_token(&args)?;
    let token = join_token(&args);
    let config = config(args)?;
    if caravel_server::preflight::needs_token(&config) {
        token?;
    }
    Ok(config)
}

/// Builds the server's configuration. An unreadable token file is ignored, because commands that do
/// not start the server need no token.
pub fn config(args: ServerArgs) -> anyhow::Result<ServerConfig> {
    let advertise = match args.advertise_address {
        Some(address) => address,
        None if !args.bind_address.is_unspecified() => args.bind_address,
        // The cause of the error completes this sentence.
        None => own_address(None).context("--advertise-address is not given, and")?,
    };
    let join_token = join_token(&args).ok().flatten();
    let agent_token = agent_token(&args).ok().flatten();
    let bind = match args.bind_address {
        any if any.is_unspecified() && advertise.is_ipv6() => {
            std::net::Ipv6Addr::UNSPECIFIED.into()
        }
        given => given,
    };
    let config = ServerConfig {
        data_dir: args.server_data_dir.clone(),
        etc_dir: args.etc_dir,
        listen: SocketAddr::new(bind, args.https_listen_port),
        advertise,
        peer_port: args.peer_port,
        join: (!args.join.is_empty()).then_some(args.join),
        join_token,
        agent_token,
        snapshot_interval: args.snapshot_interval,
        snapshot_retention: args.snapshot_retention,
        snapshot_dir: args.snapshot_dir,
        name: args.name.map_or_else(host_name, Ok)?,
        tls_sans: args.tls_san,
        server_token: args.server_token,
        kubeconfig: args.write_kubeconfig,
        kubeconfig_access: caravel_server::FileAccess {
            mode: args.write_kubeconfig_mode,
            group: args.write_kubeconfig_group,
        },
        scheduler: caravel_scheduler::Config::load(args.scheduler_config.as_deref())?.into(),
        audit_log: args.audit.into_log()?,
        authentication: args.sign_in.into_settings(&args.server_data_dir)?,
        acme: args.acme.into_config()?,
        snapshot_s3: args.s3.into_config()?,
        ui: crate::commands::inspect::ui::embedded::config(),
        manifests_dir: args.manifests_dir,
        metrics: args.metrics.into_config(),
        datastore_quota: args.datastore_quota,
        ..ServerConfig::default()
    };
    // Apply the cluster-wide flags that were given, and take the other cluster-wide settings from
    // the cache.
    let config = config.inheriting(&args.cluster.given)?;
    config.check()?;
    let dns = config.dns_ip();
    anyhow::ensure!(
        args.cluster_dns.first().is_none_or(|given| *given == dns),
        "--cluster-dns must be {dns}, the tenth address of the Services' range. Remove it, and give that address to your own DNS server, if you have one"
    );
    Ok(config)
}

/// Returns the hostname in lower case, which is the default name of a node or a server.
pub fn host_name() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname().context("read the hostname")?;
    Ok(name.to_string_lossy().to_ascii_lowercase())
}
