//! Starts a server step by step, and shuts it down.
//!
//! A server first opens its [`Quorum`]: its replica of the datastore and its connections to the
//! other servers. It then inherits the cluster-wide settings, and builds the [`Assembly`], which
//! holds the API server. After creating the built-in objects, it starts its *components*, the
//! supervised loops. The API is served only from then on.

pub mod assembly;
pub mod bootstrap;
mod initial_writes;
pub mod kubeconfig;
pub mod node_token;
pub mod preflight;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;

use crate::admin::cluster::ClusterService;
use crate::config::ServerConfig;
use crate::control_loops::executor::ApiExecutor;
use crate::control_loops::gathering;
use crate::quorum::{self, Quorum};
use crate::{authority, components, full_disk};
use anyhow::{Context, Result};
use assembly::Assembly;
use caravel_supervisor::Component;
use caravel_tunnel::Dialer;
use futures::FutureExt as _;
use initial_writes::InitialWrites;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;

/// The file in the data directory with the last valid content of `authentication-config`.
pub const AUTHENTICATION_COPY: &str = "authentication.last-valid";
const LISTEN_BACKLOG: u32 = 1024;

/// Runs a server until `shutdown`.
///
/// # Errors
/// A step of the start failed, or an essential component stopped.
pub async fn run(config: ServerConfig, shutdown: CancellationToken) -> Result<()> {
    let (data_dir, etc_dir) = (config.data_dir.clone(), config.etc_dir.clone());
    // Boxing erases the future's type, which is nested too deeply for the compiler.
    let ended = steps(config, shutdown).boxed_local().await;
    ended.map_err(|error| full_disk::with_inode_hint(error, &[&data_dir, &etc_dir]))
}

async fn steps(config: ServerConfig, shutdown: CancellationToken) -> Result<()> {
    let started = Instant::now();
    config.check()?;
    // Report invalid metrics rules before anything is started.
    gathering::adapter(&config.metrics, Arc::default())?;
    create_directories(&config)?;
    if !config.authentication.has_file() {
        // An outdated copy must not return when the setting does. Usually there is none.
        _ = std::fs::remove_file(config.data_dir.join(AUTHENTICATION_COPY));
    }
    // Even if the clock has gone back, no new certificate may be dated before this server's last
    // one.
    authority::renewal::restore_signing_time(&config.etc_dir);
    let socket = bind(config.listen)?;
    let peer_listener = listen(bind(SocketAddr::new(config.listen.ip(), config.peer_port))?)?;
    let Some(opened) = shutdown
        .run_until_cancelled(Box::pin(quorum::open(&config, peer_listener)))
        .await
    else {
        return Ok(());
    };
    let quorum = opened?;
    let ended = serve(&config, &quorum, socket, shutdown, started).await;
    quorum.end().await;
    ended
}

async fn serve(
    config: &ServerConfig,
    quorum: &Quorum,
    socket: TcpSocket,
    shutdown: CancellationToken,
    started: Instant,
) -> Result<()> {
    let (store, authority) = (quorum.store.clone(), quorum.authority.clone());
    let inheriting = crate::config::settings::reconcile(&store, config).boxed_local();
    let inheriting = unless_removed(quorum, inheriting).boxed_local();
    let Some(inherited) = shutdown.run_until_cancelled(inheriting).await else {
        return Ok(());
    };
    let config = &inherited?;
    let tls = authority::serving(&authority, config)?;
    let dialer = Dialer::new(authority::kubelet_client(&authority)?);
    let cluster = ClusterService::new(quorum.membership.clone(), config, shutdown.clone());
    let assembly = Box::new(Assembly::new(
        config.clone(),
        &store,
        authority,
        dialer,
        Some(cluster),
    )?);
    let mut writes = InitialWrites::new(&assembly);
    let creating = unless_removed(quorum, writes.attempt().boxed_local()).boxed_local();
    match shutdown.run_until_cancelled(creating).await {
        Some(created) => created?,
        None => return Ok(()),
    }
    let listener = listen(socket)?;
    let kubeconfig = kubeconfig::write(&assembly.authority, config, &store)?;
    let stop = shutdown.child_token();
    let executor = Arc::new(ApiExecutor {
        api: assembly.api.clone(),
    });
    // The components come in two groups: those that need only the store and the API, and those that
    // need sockets or files.
    let mut list = components::in_memory(&assembly, executor)?;
    list.extend(components::with_io(
        &assembly, quorum, listener, tls, kubeconfig, &stop,
    ));
    list.push(Component::restarting("initial-writes", writes, InitialWrites::finish).finite());
    tracing::info!(listen = %config.listen, took = ?started.elapsed(), "the server is up");
    // While this guard lives, `preflight` can use the open store.
    let _serving = crate::start::preflight::Serving::begin(&quorum.store, config);
    components::run(list, &config.components, stop).await
}

/// Runs `step`, but fails if this server is removed from the cluster meanwhile: its writes would then wait forever.
async fn unless_removed<T, E: Into<anyhow::Error>>(
    quorum: &Quorum,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T> {
    tokio::select! {
        done = step => done.map_err(Into::into),
        Err(removed) = quorum::until_removed(quorum.transport()) => Err(removed.into()),
    }
}

pub(crate) fn create_directories(config: &ServerConfig) -> Result<()> {
    for (dir, mode) in [
        (config.data_dir.clone(), 0o700),
        (config.etc_dir.clone(), 0o755),
        (config.etc_dir.join("keys"), 0o700),
    ] {
        create_with_mode(&dir, mode)
            .with_context(|| format!("create the directory {}", dir.display()))?;
    }
    Ok(())
}

fn create_with_mode(dir: &Path, mode: u32) -> std::io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    std::fs::create_dir_all(dir)?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode))
}

/// Binds a port without listening, so that a port conflict is reported early. Until [`listen`], connections are
/// refused, so clients try another server instead of waiting for this one, which may itself be
/// waiting for a quorum.
fn bind(address: SocketAddr) -> Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    };
    let bound = socket.and_then(|socket| {
        // Lingering connections of a server that just exited must not block the port.
        socket.set_reuseaddr(true)?;
        if address.is_ipv6() {
            nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::Ipv6V6Only, &false)?;
        }
        socket.bind(address)?;
        Ok(socket)
    });
    bound.with_context(|| cannot_listen(address))
}

fn listen(socket: TcpSocket) -> Result<TcpListener> {
    let address = socket.local_addr()?;
    socket
        .listen(LISTEN_BACKLOG)
        .with_context(|| cannot_listen(address))
}

fn cannot_listen(address: SocketAddr) -> String {
    format!("cannot listen on {address}")
}

#[cfg(test)]
mod tests {
    use super::{bind, listen};

    #[tokio::test]
    async fn a_bound_port_refuses_connections_until_it_listens() {
        let socket = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        let early = caravel_host::net::connect(address).await.unwrap_err();
        assert_eq!(early.kind(), std::io::ErrorKind::ConnectionRefused);
        let listener = listen(socket).unwrap();
        assert!(caravel_host::net::connect(address).await.is_ok());
        let second = bind(address).unwrap_err();
        let expected = format!("cannot listen on {address}: Address already in use");
        assert!(format!("{second:#}").starts_with(&expected), "{second:#}");
        drop(listener);
    }
}
