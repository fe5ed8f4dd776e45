//! The built-in Ingress controller's proxy: a process on each node. It serves ports 80 and 443
//! while an Ingress of the built-in class exists. It also serves the ports of Gateways.
//!
//! `source` watches the cluster and publishes a `State`. `server` accepts connections, `routing`
//! finds each request's route, `proxy` runs the steps that handle the request, and `pool` connects
//! to the pods. `limits` bounds the memory that one client or namespace can take.
//!
//! Without an API server, the proxy keeps serving its last state. No text from an Ingress is ever
//! written to a file.

#[cfg(test)]
mod allocations;
mod demand;
mod guards;
mod limits;
mod pool;
mod proxy;
mod routing;
mod server;
mod source;
mod spawn;
mod telemetry;

pub use demand::{Demand, demand};
pub use guards::egress::Network;
pub use server::{Config, LONGEST_EXIT};
pub use source::daemon_files::BRIDGE_ADDRESSES;

use caravel_host::DedicatedThread;
use caravel_ingress_rules::traffic::{LISTENERS, LOAD_SOCKET, SOCKET};
use std::sync::Arc;

/// The files that the proxy creates in [`Config::run_dir`] for two readers: the node's daemon, and
/// the next proxy process, which replaces this one.
pub const SHARED_FILES: &[&str] = &[
    SOCKET,
    LOAD_SOCKET,
    LISTENERS,
    "ingress.80.lock",
    "ingress.443.lock",
];

/// Serves until `shutdown` completes, or until no Ingress or Gateway needs the proxy, and then lets
/// open requests finish. If `shutdown` yields true, another process is replacing this one, and the
/// ports stay open until that process listens.
///
/// # Errors
/// When a worker thread or the fallback certificate cannot be created.
pub async fn run(config: Config, shutdown: impl Future<Output = bool>) -> anyhow::Result<()> {
    // The latest routing state. It is `None` until the cluster has been read once.
    let current = source::state::Current::default();
    let certificates = source::certificates::LoadedCertificates::default();
    let threads = (0..config.workers).map(|_| DedicatedThread::start("proxy"));
    let threads = threads.collect::<Result<Vec<_>, _>>()?;
    let runtimes = Vec::from_iter(threads.iter().map(|thread| thread.handle().clone()));
    let server = server::Server::new(
        current.clone(),
        certificates.clone(),
        runtimes,
        &limits::shares::BackendLimits::default(),
    );
    let server = Arc::new(server?);
    let states = current.subscribe();
    let traffic_counters = || {
        let state = states.borrow().clone();
        let traffic =
            state.map(|state| [state.routes.traffic(), state.gateways.traffic()].concat());
        traffic.unwrap_or_default()
    };
    // Each `follow` is an endless loop that keeps a part of the proxy's state up to date.
    let certificate_feed = source::certificates::follow(
        config.client.clone(),
        certificates.clone(),
        server.shared.passwords.clone(),
    );
    let services = caravel_endpoints::Source {
        socket: config.feed_socket.clone(),
        client: config.client.clone(),
    };
    // `egress` decides which destinations the requests for external authentication may reach.
    let egress = (server.shared.egress.clone()).follow(services.clone(), config.network.clone());
    let changes = Arc::<source::changes::Changes>::default();
    let ingress_watch = changes.clone().follow(config.client.clone());
    let state_updates = source::follow(
        services,
        changes,
        current,
        certificates,
        config.run_dir.clone(),
    );
    // The node's daemon reads the traffic counters and the load.
    let report_load = || {
        telemetry::reporter::serve(
            config.run_dir.clone(),
            server.loads(),
            server.open_requests.clone(),
        )
    };
    tokio::select! {
        () = telemetry::traffic::serve(&config.run_dir, traffic_counters) => {}
        () = spawn::long_lived(report_load()) => {}
        () = spawn::long_lived(Box::pin(certificate_feed)) => {}
        () = spawn::long_lived(Box::pin(egress)) => {}
        () = spawn::long_lived(Box::pin(ingress_watch)) => {}
        () = spawn::long_lived(Box::pin(state_updates)) => {}
        () = Box::pin(server.serve(&config, shutdown)) => {}
    }
    Ok(())
}
