//! `caravel server`: builds a server's configuration from the flags, and runs the server.

use crate::cli::ServerArgs;
use anyhow::Context as _;
use caravel_bootstrap::address::own_address;
use caravel_bootstrap::signals;
use caravel_net::Cidrs;
use caravel_server::ServerConfig;
use std::net::SocketAddr;
use tokio_util::sync::CancellationToken;

pub async fn run(
    args: ServerArgs,
    end: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    let detects = detects_address(&args);
    let config = start_config(args)?;
    let detected = detects.then_some(config.advertise);
    let shutdown = CancellationToken::new();
    signals::cancel_after(end, shutdown.clone());
    let server = crate::daemons::api_address::run_server(config, shutdown.clone());
    caravel_bootstrap::address::restart_on_move(detected, None, shutdown, server).await
}

/// Whether the server detects its address, because no flag sets it.
pub fn detects_address(args: &ServerArgs) -> bool {
    args.advertise_address.is_none() && args.bind_address.is_unspecified()
}

fn join_token(args: &ServerArgs) -> anyhow::Result<Option<String>> {
    super::join_token::read(args.join_token.as_deref(), args.join_token_file.as_deref())
}

/// As [`config`], but the token's file must be readable if the server has yet to join.
pub fn start_config(args: ServerArgs) -> anyhow::Result<ServerConfig> {
    let token = join_token(&args);
    let config = config(args)?;
    if caravel_server::preflight::needs_token(&config) {
        token?;
    }
    Ok(config)
}

pub fn config(args: ServerArgs) -> anyhow::Result<ServerConfig> {
    let advertise = match args.advertise_address {
        Some(address) => address,
        None if !args.bind_address.is_unspecified() => args.bind_address,
        None => own_address(None).context("--advertise-address is not given, and")?,
    };
    let join_token = join_token(&args).ok().flatten();
    let ranges = |flag: &str, given: &[ipnet::IpNet]| {
        Cidrs::new(given).map_err(|why| anyhow::anyhow!("{flag}: {why}"))
    };
    let needs_ipv6 =
        advertise.is_ipv6() || args.api_address.is_some_and(|address| address.is_ipv6());
    let bind = match args.bind_address {
        any if any.is_unspecified() && needs_ipv6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
        given => given,
    };
    let has_balancer = !args.disable.contains(&crate::cli::Component::LoadBalancer);
    let config = ServerConfig {
        data_dir: args.server_data_dir,
        etc_dir: args.etc_dir,
        listen: SocketAddr::new(bind, args.https_listen_port),
        advertise,
        peer_port: args.peer_port,
        join: (!args.join.is_empty()).then_some(args.join),
        join_token,
        snapshot_interval: args.snapshot_interval,
        snapshot_retention: args.snapshot_retention,
        snapshot_dir: args.snapshot_dir,
        heartbeat_ms: args.heartbeat_interval,
        election_ms: args.election_timeout,
        name: args.name.map_or_else(host_name, Ok)?,
        tls_sans: args.tls_san,
        cluster_cidr: ranges("cluster-cidr", &args.cluster.cluster_cidr)?,
        service_cidr: ranges("service-cidr", &args.cluster.service_cidr)?,
        api_address: args.api_address,
        pod_encryption: args.pod_encryption,
        load_balancer: has_balancer.then_some(args.load_balancer_pool),
        domain: args.cluster.cluster_domain,
        embedded_registry: args.embedded_registry,
        node_ports: args.cluster.service_node_port_range.first
            ..=args.cluster.service_node_port_range.last,
        token: args.server_token,
        kubeconfig: args.write_kubeconfig,
        admission: args.admission.into_settings(),
        scheduler: caravel_scheduler::Config::load(args.scheduler_config.as_deref())?.into(),
        audit_log: args.audit.into_log()?,
        authentication: args.sign_in.into_settings()?,
        acme: args.acme.into_config()?,
        snapshot_s3: args.s3.into_config()?,
        ui: crate::commands::ui::embedded::config(),
        manifests_dir: args.manifests_dir,
        metrics: args.metrics.into_config(),
        autoscaler: args.autoscaler.into_tuning(),
        service_accounts: caravel_auth::token::IssuerConfig {
            issuers: args.service_account_issuer,
            jwks_uri: args.service_account_jwks_uri,
        },
        terminated_pod_threshold: args.terminated_pod_gc_threshold,
        datastore_quota: args.datastore_quota,
        ingress: !args.disable.contains(&crate::cli::Component::Ingress),
        ingress_nodes: args.ingress_node_selector.unwrap_or_default(),
        ..ServerConfig::default()
    };
    let config = config.inheriting(&args.given.0);
    config.check()?;
    Ok(config)
}

/// Returns the hostname in lower case, which is the default name of a node or a server.
pub fn host_name() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname().context("read the hostname")?;
    Ok(name.to_string_lossy().to_ascii_lowercase())
}
