//! `caravel balancer`: the node's local load balancer, through which the node daemon and pods reach
//! the ready API servers.
//!
//! It is a separate process, so that pods can still reach the API while the node daemon restarts.
//! The daemon writes the list of servers to a file ([`caravel_bootstrap::servers`]).

use crate::cli::BalancerArgs;
use anyhow::Context as _;
use caravel_bootstrap::resident::OwnFiles;
use caravel_bootstrap::{pinned_cluster, servers};
use caravel_client::fence::Fence;
use caravel_client::{Kubeconfig, balance, describe};
use caravel_lab::process::Process;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How often the list of servers is read again.
const SERVERS_PERIOD: Duration = Duration::from_secs(1);
/// How often the CA is read again. A long period is enough, because during a rotation the old CA
/// still verifies the servers.
const CA_PERIOD: Duration = Duration::from_secs(30);
/// How long the process keeps serving its open connections after it is told to exit. Its
/// replacement accepts the new connections in the meantime.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The process's memory limit in bytes. It is several times what the maximum number of connections
/// can buffer.
pub const MEMORY_LIMIT: u64 = 512 << 20;

pub async fn run(args: BalancerArgs) -> anyhow::Result<()> {
    let ca = watch::Sender::new(read_ca(&args.kubeconfig)?);
    let server_list = watch::Sender::new(servers::read(&args.servers)?);
    let cluster_id_file = args.servers.with_file_name(pinned_cluster::FILE);
    // The file in which this process reports its cluster ID and refused servers to the daemon.
    let status_file = OwnFiles(&args.kubeconfig).status();
    // A restore or reset replaces the cluster, but servers of the old cluster may still be running.
    // `fence` holds the ID of the node's own cluster, so that the load balancer can refuse them.
    let fence = watch::Sender::new(Fence::default());
    let cluster_id = pinned_cluster::load(&cluster_id_file, &ca.borrow());
    fence.send_modify(|fence| fence.own = cluster_id);
    let listen = |address| {
        caravel_dns::listener(address).with_context(|| {
            format!("listen on {address} for the API server load balancer (--balancer-port)")
        })
    };
    let listeners = args.listen.into_iter().map(listen);
    let listeners = listeners.collect::<anyhow::Result<_>>()?;
    let shutdown = CancellationToken::new();
    caravel_bootstrap::signals::cancel_after(
        caravel_bootstrap::signals::terminated(),
        shutdown.clone(),
    );
    let serve = balance::run_with_changing_ca(
        listeners,
        server_list.subscribe(),
        ca.subscribe(),
        fence.clone(),
        shutdown.clone(),
    );
    let drain_timeout = async {
        shutdown.cancelled().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        () = serve => {}
        () = drain_timeout => {}
        // These branches never finish. They write the status file, and reread the servers and CA.
        () = pinned_cluster::report(&fence, &cluster_id_file, &status_file, ca.subscribe()) => {}
        () = poll_into(|| servers::read(&args.servers), &server_list, SERVERS_PERIOD) => {}
        () = poll_into(|| read_ca(&args.kubeconfig), &ca, CA_PERIOD) => {}
    }
    Ok(())
}

/// Whether a program other than the load balancer is listening on `address`.
pub fn is_port_taken(address: SocketAddr, run_dir: &Path) -> bool {
    // The two files record the current load balancer, and a predecessor that is still draining.
    let is_running = |file| Process::load(&run_dir.join(file)).is_some();
    !["balancer.pid", "balancer.old"].into_iter().any(is_running)
        && std::net::TcpListener::bind(address)
            .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

fn read_ca(kubeconfig: &Path) -> anyhow::Result<String> {
    let text = caravel_yaml::read_file(kubeconfig)
        .with_context(|| format!("read {}", kubeconfig.display()))?;
    Ok(Kubeconfig::parse(&text)?.ca)
}

/// Calls `read` every `period`, and stores each changed result in `value`.
async fn poll_into<T: PartialEq>(
    read: impl Fn() -> anyhow::Result<T>,
    value: &watch::Sender<T>,
    period: Duration,
) {
    loop {
        tokio::time::sleep(period).await;
        match read() {
            Ok(new) => {
                value.send_if_modified(|old| {
                    let has_changed = *old != new;
                    if has_changed {
                        *old = new;
                    }
                    has_changed
                });
            }
            Err(error) => tracing::debug!("the last value stays in use: {}", describe(&error)),
        }
    }
}
