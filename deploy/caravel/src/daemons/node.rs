//! `caravel node`: joins the cluster and runs the node agent, Caravel's kubelet, with the
//! configuration that the flags give.
//!
//! The node's *identity* is the certificates and cluster settings that it gets when it joins. A
//! `Component` is a supervised task of this daemon.
//!
//! The daemon runs in layers, each of which calls the next:
//!
//! 1. `run` handles the shutdown signals.
//! 2. `join_and_run` joins, and restarts the next layer when the certificates or addresses change.
//! 3. `run_with_identity` starts a local API server load balancer, and points the clients at it.
//! 4. `ApiClients::run` runs the agent, the DNS server, the Ingress proxy and WireGuard.

pub mod inputs;
mod offline;
mod reload;

use crate::cli::{MemoryLimitArgs, NodeArgs, NodeSettings};
use crate::daemons::balancer::{DRAIN_TIMEOUT, MEMORY_LIMIT};
use anyhow::Context as _;
use caravel_agent::{DaemonState, Drain, NodeConfig, OfflineMode};
use caravel_auth::join::JoinToken;
use caravel_bootstrap::address::stable_address;
use caravel_bootstrap::joining::{Identity, Joining};
use caravel_bootstrap::pinned_cluster;
use caravel_bootstrap::resident::Resident;
use caravel_bootstrap::resident::confinement::Confinement;
use caravel_bootstrap::servers::Servers;
use caravel_bootstrap::signals;
use caravel_client::{Config, Credential, describe};
use caravel_net::{Cidrs, Family};
use caravel_privileges::Service;
use caravel_server::settings::Overlay;
use caravel_supervisor::{Component, Statuses, supervise};
use reload::{AddressWatch, CertificateRotation, Reload};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long the daemon waits for the local API server load balancer to listen, before it continues
/// anyway.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(mut args: NodeArgs, state: DaemonState) -> anyhow::Result<()> {
    args.settings.embedded_registry = args.embedded_registry;
    args.settings.has_server = false;
    let token = inputs::token(&args)?;
    let shutdown = CancellationToken::new();
    // The drain stops the node's pods when the machine shuts down.
    let drain = Drain::new(args.settings.shutdown_grace_period);
    signals::cancel_after(
        crate::daemons::shutdown::requested(drain.clone()),
        shutdown.clone(),
    );
    tokio::select! {
        result = join_and_run(args.settings, &args.server, token, drain, &state, shutdown.clone()) => result,
        // Exit even if the start is stuck and ignores `shutdown`. A daemon that has finished
        // starting exits before this deadline.
        () = shutdown_deadline(shutdown) => Ok(()),
    }
}

/// Runs only the validating steps of [`join_and_run`], and changes nothing.
pub async fn check(settings: &NodeSettings, servers: &[String]) -> anyhow::Result<()> {
    let inputs::Inputs { name, address, .. } = inputs::read(settings, servers).await?;
    if let Some(identity) = inputs::identity(settings)? {
        let drain = Drain::new(settings.shutdown_grace_period);
        let config = node_config(settings.clone(), name, address, identity, servers, drain)?;
        // This parses the certificate and its key, and connects to nothing.
        caravel_client::connect::client(&config.client, "https://127.0.0.1")
            .context("load the node's identity")?;
    }
    Ok(())
}

async fn shutdown_deadline(shutdown: CancellationToken) {
    shutdown.cancelled().await;
    // The daemon gets a minute for its orderly shutdown.
    tokio::time::sleep(Duration::from_secs(60)).await;
}

/// Joins the cluster if necessary, and runs the node until `shutdown`. `token` is used for the
/// first join, and to join again if the node's certificate is refused.
pub async fn join_and_run(
    settings: NodeSettings,
    servers: &[String],
    token: Option<JoinToken>,
    drain: Drain,
    state: &DaemonState,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    caravel_runtime::reset_umask();
    let inputs::Inputs {
        name,
        mut address,
        server_url,
    } = inputs::read(&settings, servers).await?;
    let external_ips = &settings.node_external_ip;
    let initial_address = address;
    let joining = Joining {
        node: &name,
        addresses: [&[address, IpAddr::from([127, 0, 0, 1])], &external_ips[..]].concat(),
        servers,
        token: token.clone(),
    };
    let tls = caravel_bootstrap::joining::directory(&settings.node_data_dir);
    let mut identity = tokio::select! {
        joined = caravel_bootstrap::joining::identity(&tls, joining) => joined?,
        () = shutdown.cancelled() => return Ok(()),
    };
    // New certificates or a new address restart the agent within this process. Containers keep
    // running.
    loop {
        // Two components request such a restart through this channel: `rotation` and
        // `address_watch`.
        let (reload_sender, mut reloads) = tokio::sync::mpsc::channel(2);
        let rotation = CertificateRotation {
            dir: tls.clone(),
            address,
            external_ips: external_ips.clone(),
            servers: servers.to_vec(),
            token: token.clone(),
            balancer_port: settings.balancer_port,
            reload: reload_sender.clone(),
        };
        let renewal = rotation.renewal();
        identity = tokio::select! {
            identity = Box::pin(renewal.renew_at_start(identity)) => identity,
            () = shutdown.cancelled() => return Ok(()),
        };
        let ranges = identity.cluster_cidr.parse::<Cidrs>().ok();
        // In a dual-stack cluster, the node has a second IP, of the other family. A configured one
        // is used if there is one. Otherwise it is looked up on the interface that has `address`.
        let detects_second_ip = settings.node_ip.len() < 2
            && ranges.is_some_and(|ranges| ranges.of(Family::of(address).other()).is_some());
        let same_family = false;
        let detected_ip = stable_address(address, same_family).await;
        let configured_ip = settings.node_ip.get(1).copied();
        let second_ip = configured_ip.or(detected_ip.filter(|_| detects_second_ip));
        let address_watch = AddressWatch {
            address,
            second_ip,
            detects_address: settings.node_ip.is_empty(),
            detects_second_ip,
            initial_address,
            interface: settings.node_interface.clone(),
            server_url: server_url.clone(),
            reload: reload_sender,
        };
        let triggers = vec![
            rotation.component(identity.clone()),
            address_watch.component(),
        ];
        let mut config = node_config(
            settings.clone(),
            name.clone(),
            address,
            identity.clone(),
            servers,
            drain.clone(),
        )?;
        config.second_ip = second_ip;
        config.daemon = state.clone();
        let stop = shutdown.child_token();
        let mut running = Box::pin(run_with_identity(
            &settings,
            config,
            &identity,
            stop.clone(),
        ));
        let reload_requested = async {
            match reloads.recv().await {
                // Ignore the request if the daemon is stopping its pods for a machine shutdown.
                Some(reload) if !drain.is_requested() => Ok(reload),
                _ => std::future::pending().await,
            }
        };
        // Run the node until it exits or a restart is requested. Then stop it and apply the change.
        let next_reload = tokio::select! {
            result = &mut running => return result,
            reload = supervise_during(triggers, &state.statuses, reload_requested) => reload?,
        };
        stop.cancel();
        if let Err(error) = running.await {
            tracing::warn!(
                "the daemon failed while stopping to load new certificates: {}",
                describe(&error)
            );
        }
        // The certificates and the address may both have changed, so a second reload is applied
        // too.
        for reload in std::iter::once(next_reload).chain(reloads.try_recv()) {
            match reload {
                Reload::Identity(new) => identity = *new,
                Reload::Address(new) => address = new,
            }
        }
    }
}

/// Supervises `components` while `work` runs. If a component that is marked as essential exits,
/// `work` is cancelled.
pub async fn supervise_during<T>(
    components: Vec<Component>,
    statuses: &Statuses,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    supervise_during_until(&CancellationToken::new(), components, statuses, work).await
}

/// Like [`supervise_during`], but the components also stop at `stop`, so that they restart no
/// process while `work` shuts down.
async fn supervise_during_until<T>(
    stop: &CancellationToken,
    components: Vec<Component>,
    statuses: &Statuses,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let stop = stop.child_token();
    let work = async {
        let result = work.await;
        stop.cancel();
        Ok(result)
    };
    let ((), result) = tokio::try_join!(supervise(components, statuses, stop.clone()), work)?;
    result
}

/// Runs the node with one set of certificates, until `shutdown`.
async fn run_with_identity(
    settings: &NodeSettings,
    mut config: NodeConfig,
    identity: &Identity,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let tls = settings.node_data_dir.join("tls");
    let balancer_address = SocketAddr::from(([127, 0, 0, 1], settings.balancer_port));
    let (services, limits) = (identity.services.clone(), &settings.memory_limits);
    let has_offline_cache = settings.offline_cache;
    let statuses = config.daemon.statuses.clone();
    if config.node_ips().any(|ip| ip.is_ipv6()) {
        config.listen.set_ip(Family::V6.unspecified());
    }
    // Create the node's directories, and restrict their permissions.
    caravel_agent::restrict_directories(&config)?;
    let servers = Servers::open(&tls, &config.client.servers);
    config.daemon.cluster_file = servers.cluster_file();
    // From here on, every client connects to the local load balancer, which knows the servers.
    let direct_servers = std::mem::replace(
        &mut config.client.servers,
        vec![format!("https://{balancer_address}")],
    );
    let (client, port) = (config.client.clone(), config.listen.port());
    let balancer = balancer_component(&config, balancer_address, &servers);
    let balancer_status = config.run_dir.join("balancer.status");
    // The DNS server and the Ingress proxy use the node's credential unless they have their own.
    let [dns_client, ingress_client] = match services {
        Some(own) => [own.dns, own.ingress].map(|pair| Config {
            credential: pair.credential(),
            ..client.clone()
        }),
        None => [client.clone(), client.clone()],
    };
    if crate::daemons::balancer::is_port_taken(balancer_address, &config.run_dir) {
        // Bypass the load balancer, so that the node can still report why it is not Ready.
        config.client.servers = direct_servers;
    }
    if !has_offline_cache {
        offline::delete_cache(&config.data_dir);
    }
    // Delete partly written files. This must follow `delete_cache`, which deletes the cache's
    // encryption key only if it finds a cache, even a partly written one.
    caravel_agent::remove_leftovers(&config.data_dir);
    let api_clients = ApiClients {
        agent: config,
        dns: dns_client,
        ingress: ingress_client,
        limits: limits.clone(),
    };
    // `cluster_file` identifies the node's cluster, so that another cluster's cache is never used.
    let cluster_file = servers.cluster_file();
    let mut components = vec![balancer];
    components.extend(servers.components(&client, port, balancer_status));
    let clients = async {
        wait_for_balancer(balancer_address).await;
        if has_offline_cache {
            Box::pin(offline::run(api_clients, cluster_file, shutdown.clone())).await
        } else {
            Box::pin(api_clients.run(shutdown.clone())).await
        }
    };
    supervise_during_until(&shutdown, components, &statuses, Box::pin(clients)).await
}

/// The configuration of a node's three API clients: the agent, the DNS server and the Ingress
/// proxy.
#[derive(Clone)]
struct ApiClients {
    agent: NodeConfig,
    dns: Config,
    ingress: Config,
    limits: MemoryLimitArgs,
}

impl ApiClients {
    /// Runs the agent until `stop`, and cancels `stop` if the agent fails. The DNS server and the
    /// proxy are separate processes, which keep running afterwards. Only their supervision ends.
    async fn run(self, stop: CancellationToken) -> anyhow::Result<()> {
        let (config, limits) = (self.agent, self.limits);
        let _stop = stop.clone().drop_guard();
        let residents = vec![
            super::dns::component(&config, self.dns, limits.dns_memory_limit),
            super::ingress::component(&config, self.ingress, limits.ingress_memory_limit)?,
            super::wireguard::component(&config),
        ];
        let statuses = config.daemon.statuses.clone();
        supervise_during_until(
            &stop,
            residents,
            &statuses,
            Box::pin(caravel_agent::run(config, stop.clone())),
        )
        .await
    }
}

/// Supervises the load balancer, which is a `Resident`: a process that outlives the daemon.
fn balancer_component(
    config: &NodeConfig,
    balancer_address: SocketAddr,
    servers: &Servers,
) -> Component {
    const SERVERS: &str = "servers.json";
    let arguments = vec![
        format!("--listen={balancer_address},{}", config.api_for_pods),
        format!("--servers={SERVERS}"),
    ];
    let resident = Resident {
        command: "balancer",
        arguments: Box::new(move || arguments.clone()),
        program: config.program.clone(),
        run_dir: config.run_dir.clone(),
        // The load balancer does not inspect the traffic, so it needs no credentials, and keeps
        // running when the node gets new certificates.
        client: Config {
            credential: Credential::Anonymous,
            ..config.client.clone()
        },
        confinement: Confinement {
            inputs: vec![
                (servers.file().to_owned(), SERVERS),
                (servers.cluster_file(), pinned_cluster::FILE),
            ],
            ..Confinement::new(Service::Balancer, &config.cgroup_parent, MEMORY_LIMIT)
        },
        reloads_ca: true,
        residents: config.residents.clone(),
        grace: DRAIN_TIMEOUT + Duration::from_secs(5),
    };
    Component::restarting("api-balancer", Arc::new(resident), |resident| async move {
        // The first closure says that the process is always needed. The second says that a new
        // process may replace the old one at once.
        resident.run(|| true, || true).await
    })
}

/// Waits until the load balancer listens, so that the daemon's first request does not fail and back
/// off.
async fn wait_for_balancer(balancer_address: SocketAddr) {
    let open = async {
        while caravel_host::net::connect(balancer_address).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    if tokio::time::timeout(BALANCER_TIMEOUT, open).await.is_err() {
        tracing::warn!(way = %balancer_address, "the API server load balancer is not listening yet");
    }
}

fn node_config(
    settings: NodeSettings,
    name: String,
    address: IpAddr,
    identity: Identity,
    servers: &[String],
    drain: Drain,
) -> anyhow::Result<NodeConfig> {
    // Configured servers come before stored ones, because an administrator may have moved a server.
    let stored = identity.servers.iter().filter(|url| !servers.contains(url));
    let all = Vec::from_iter(servers.iter().chain(stored).cloned());
    let shared = settings.cni.network.resolve(&identity.network)?;
    let mut reserved = inputs::reserved(&settings);
    if settings.has_server {
        reserved = caravel_agent::preflight::with_server(reserved);
    }
    let parse_cidrs = |what: &str, text: &str| {
        text.parse::<Cidrs>()
            .with_context(|| format!("the cluster's {what} {text:?}"))
    };
    let cluster_dns = identity
        .dns_ip
        .parse()
        .with_context(|| format!("the cluster's DNS address {:?}", identity.dns_ip))?;
    Ok(NodeConfig {
        runtimes_dir: "/etc/caravel/runtimes".into(),
        image_thresholds: inputs::image_thresholds(&settings)?,
        sysctls: inputs::sysctls(&settings)?,
        reserved,
        name,
        node_ip: address,
        second_ip: None,
        external_ips: settings.node_external_ip,
        client: Config {
            servers: all,
            ca: identity.ca.clone(),
            credential: Credential::Certificate {
                cert: identity.client_cert,
                key: identity.client_key,
            },
            namespace: None,
        },
        offline: OfflineMode::Disabled,
        labels: settings.node_label.iter().cloned().collect(),
        taints: settings.node_taint,
        has_cloud_provider: settings.cloud_provider.is_some(),
        provider_id: settings.provider_id.filter(|id| !id.is_empty()),
        data_dir: settings.node_data_dir,
        kubelet_dir: inputs::KUBELET_DIR.into(),
        pod_logs: "/var/log/pods".into(),
        log_retention: settings.log_retention.retention(),
        run_dir: "/run/caravel".into(),
        image_dirs: settings.image_dir,
        registries: settings.registries,
        image_settings: settings.images.settings()?,
        embedded_registry: settings.embedded_registry,
        program: caravel_lab::daemon::program()?,
        cgroup_parent: settings.cgroup_parent,
        cluster_domain: identity.domain,
        cluster_cidr: parse_cidrs("cluster-cidr", &identity.cluster_cidr)?,
        cluster_dns,
        api_for_pods: SocketAddr::new(cluster_dns, settings.balancer_port),
        residents: caravel_agent::Residents::new(settings.dns.ports(settings.balancer_port)?),
        cni: settings.cni.config(&shared)?,
        bridge: settings.bridge,
        mtu: settings.mtu,
        vxlan_port: settings.vxlan_port,
        wireguard_port: settings.wireguard_port,
        tunnels: match shared.overlay {
            Overlay::Auto => None,
            _ => Some(shared.overlay == Overlay::Always),
        },
        allow_blocked_pods: settings.allow_blocked_pods,
        disable_peer_probes: settings.disable_peer_probes,
        resolv_conf: settings.resolv_conf,
        listen: SocketAddr::from(([0, 0, 0, 0], settings.kubelet_port)),
        serving_cert: identity.server_cert,
        serving_key: identity.server_key,
        client_ca: identity.ca,
        manifests: caravel_agent::Manifests {
            directory: settings.pod_manifest_path,
            url: settings.manifest_url,
            decode: crate::daemons::manifests::decode,
        },
        eviction: settings.eviction.into_policy()?,
        drain,
        daemon: DaemonState::default(),
        pod_max_pids: (settings.pod_max_pids)
            .or_else(caravel_agent::preflight::default_pod_max_pids)
            .filter(|most| *most > 0),
        max_pods: settings.max_pods,
        lease_renew: Duration::from_secs(10),
        fencing: settings.fencing.into_settings(),
        status_report: Duration::from_secs(300),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn components_stop_at_the_stop_token_while_the_work_continues() {
        let (stop, statuses) = (CancellationToken::new(), Statuses::default());
        let (alive, mut ended) = tokio::sync::mpsc::channel::<()>(1);
        // The component owns the sender `alive`, so `recv` returns `None` once it has stopped.
        let dns = Component::restarting("dns", alive, |_| std::future::pending::<()>());
        let work = async {
            stop.cancel();
            Ok(tokio::time::timeout(Duration::from_secs(60), ended.recv()).await?)
        };
        let received = supervise_during_until(&stop, vec![dns], &statuses, work).await;
        assert_eq!(received.unwrap(), None);
    }
}
