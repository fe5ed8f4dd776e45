//! Connects to a loopback port inside a pod's network namespace.
//!
//! Each attempt runs on its own thread, which exits when it has connected, failed or timed out.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::oneshot;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("open the pod's network namespace: {0}")]
    OpenNamespace(#[source] io::Error),
    #[error("enter the pod's network namespace: {0}")]
    EnterNamespace(#[source] nix::Error),
    #[error("dial tcp4 {address}: connect: {}", reason(.source))]
    Connect {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("the dial thread exited")]
    ThreadEnded(#[from] oneshot::error::RecvError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Connects to `port` in `netns`, or in the host's namespace if that is `None`. It uses a new
/// thread, because a Tokio worker must never change its namespace.
pub(super) async fn loopback(netns: Option<PathBuf>, port: u16) -> Result<TcpStream, DialError> {
    let (sender, receiver) = oneshot::channel();
    caravel_host::spawn_thread("port-forward", move || {
        let _ = sender.send(enter_and_connect(netns, port));
    })?;
    Ok(TcpStream::from_std(receiver.await??)?)
}

fn enter_and_connect(netns: Option<PathBuf>, port: u16) -> Result<std::net::TcpStream, DialError> {
    if let Some(netns) = netns {
        let namespace = std::fs::File::open(netns).map_err(DialError::OpenNamespace)?;
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET)
            .map_err(DialError::EnterNamespace)?;
    }
    let connect = |address| caravel_host::net::connect_blocking(address, TIMEOUT);
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    // If both families fail, users expect the IPv4 error.
    let stream = connect(address).or_else(|source| {
        connect((Ipv6Addr::LOCALHOST, port).into()).or(Err(DialError::Connect { address, source }))
    })?;
    stream.set_nonblocking(true)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// The operating system's message, without the error number that Rust appends.
fn reason(error: &io::Error) -> String {
    let text = error.to_string().to_lowercase();
    text.split(" (os error")
        .next()
        .unwrap_or_default()
        .to_owned()
}
