//! `caravel ingress`: the node's Ingress proxy. It is a *resident* process, which means that it
//! outlives the node daemon. This file also has the node daemon's task that keeps the proxy
//! running.

use crate::cli::IngressArgs;
use anyhow::Context as _;
use caravel_agent::NodeConfig;
use caravel_bootstrap::resident::confinement::Confinement;
use caravel_bootstrap::resident::{OwnFiles, Resident};
use caravel_client::{Config, Kubeconfig, connect};
use caravel_privileges::Service;
use caravel_supervisor::Component;
use futures::StreamExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub async fn run(args: IngressArgs) -> anyhow::Result<()> {
    let text = caravel_yaml::read_file(&args.kubeconfig)
        .with_context(|| format!("read {}", args.kubeconfig.display()))?;
    let client_config = Kubeconfig::parse(&text)?.config();
    let config = caravel_ingress::Config {
        node: args.node,
        listen: args.listen,
        workers: tokio::runtime::Handle::current().metrics().num_workers(),
        network: caravel_ingress::Network {
            domain: args.cluster_domain,
            pod_ranges: args.cluster_cidr.iter().collect(),
        },
        run_dir: OwnFiles(&args.kubeconfig).writable_directory(),
        feed_socket: args.kubeconfig.with_file_name(caravel_endpoints::SOCKET),
        client: connect::multiplexed_client(&client_config, &client_config.servers[0])?,
    };
    // This future waits for a shutdown signal. It then returns whether a newer proxy process is
    // replacing this one.
    let shutdown = async {
        caravel_bootstrap::signals::terminated().await;
        let newest = OwnFiles(&args.kubeconfig).newest();
        newest.is_some_and(|newest| newest.pid.unsigned_abs() != std::process::id())
    };
    Box::pin(caravel_ingress::run(config, shutdown)).await
}

/// Keeps the proxy running while an Ingress needs it. The proxy exits by itself when no Ingress
/// needs it.
pub fn component(
    config: &NodeConfig,
    proxy_client: Config,
    memory_limit: u64,
) -> anyhow::Result<Component> {
    let client = connect::multiplexed_client(&config.client, &config.client.servers[0])?;
    let arguments = vec![
        format!("--node={}", config.name),
        format!("--listen={}", config.listen.ip()),
        format!("--cluster-domain={}", config.cluster_domain),
        format!("--cluster-cidr={}", config.cluster_cidr),
    ];
    let resident = Resident {
        command: "ingress",
        arguments: Box::new(move || arguments.clone()),
        program: config.program.clone(),
        run_dir: config.run_dir.clone(),
        client: proxy_client,
        confinement: Confinement {
            // Each input is a file of the node, and the name of its copy in the proxy's working
            // directory.
            inputs: vec![(
                config.network().bridge_addresses_file(),
                caravel_ingress::BRIDGE_ADDRESSES,
            )],
            outputs: caravel_ingress::SHARED_FILES,
            ..Confinement::new(Service::Ingress, &config.cgroup_parent, memory_limit)
        },
        reloads_ca: false,
        residents: config.residents.clone(),
        grace: caravel_ingress::LONGEST_EXIT + Duration::from_secs(5),
    };
    let inputs = (Arc::new(resident), client, config.name.clone());
    Ok(Component::restarting("ingress", inputs, supervise).auxiliary())
}

async fn supervise((resident, client, node): (Arc<Resident>, kube::Client, String)) {
    let needed = AtomicBool::new(false);
    let mut was_excluded = false;
    // `demand` yields whether this node needs the proxy, whenever that changes.
    let watch_demand = caravel_ingress::demand(&client, &node).for_each(|demand| {
        needed.store(demand == caravel_ingress::Demand::Needed, Ordering::Relaxed);
        let is_excluded = demand == caravel_ingress::Demand::Excluded;
        if is_excluded && !was_excluded {
            tracing::info!("this node does not match the selector for Ingress nodes");
            resident.terminate();
        }
        was_excluded = is_excluded;
        std::future::ready(())
    });
    let is_needed = || needed.load(Ordering::Relaxed);
    // An old proxy process may be stopped without waiting for its replacement.
    let has_taken_over = || true;
    tokio::select! {
        () = watch_demand => {}
        never = resident.run(is_needed, has_taken_over) => match never {},
    }
}
