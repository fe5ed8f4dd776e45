//! The tasks of the node's API: one per connection and one per streaming session, all stopped with
//! the server. Also the thread that enters a pod's network namespace.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_volumes::local_path;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::connections::{Connections, Slot};
use super::identity::Caller;
use super::{HANDSHAKE, HEADERS, State, handle};

const DIAL: Duration = Duration::from_secs(10);

/// A measurement of a directory, which continues when its request has been answered. It ends by itself.
pub(super) fn measure(
    work: impl Future<Output = ()> + Send + 'static,
) -> tokio::task::JoinHandle<()> {
    tokio::spawn(work)
}

pub(super) async fn accept(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    state: Arc<State>,
    shutdown: CancellationToken,
) {
    // What an earlier daemon did not finish.
    let volumes = &state.places.volumes;
    drop(purge(
        volumes.clone(),
        caravel_host::blocking(|| local_path::retired(volumes)),
    ));
    let pool = Connections::new();
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            result = listener.accept() => match result {
                Ok((stream, source)) => {
                    let Ok(slot) = pool.admit(source.ip()) else { continue };
                    let (acceptor, state) = (acceptor.clone(), state.clone());
                    let end = slot.end.clone();
                    connections.spawn(end.run_until_cancelled_owned(serve(stream, acceptor, state, Arc::new(slot))));
                }
                Err(error) => {
                    // Out of descriptors, most likely: give it a moment rather than spin.
                    tracing::warn!(%error, "accepting a connection to the node's API");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

async fn serve(stream: TcpStream, acceptor: TlsAcceptor, state: Arc<State>, slot: Arc<Slot>) {
    let _ = stream.set_nodelay(true);
    let tls = match tokio::time::timeout(HANDSHAKE, acceptor.accept(stream)).await {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake"),
        Err(_) => return,
    };
    let caller = tls
        .get_ref()
        .1
        .peer_certificates()
        .and_then(|chain| chain.first())
        .and_then(|leaf| Caller::of_certificate(leaf));
    let service = service_fn(move |request| {
        let (state, slot, caller) = (state.clone(), slot.clone(), caller.clone());
        async move { Ok::<_, std::convert::Infallible>(handle(state, &slot, caller, request).await) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS)
        .serve_connection(TokioIo::new(tls), service)
        .with_upgrades();
    if let Err(error) = connection.await {
        tracing::debug!(%error, "connection to the node's API");
    }
}

/// Deletes retired volumes, and resolves when it has. On a thread of its own, which the daemon's exit does not wait for: the next
/// daemon goes on.
pub(super) fn purge(root: PathBuf, names: Vec<String>) -> oneshot::Receiver<()> {
    let (done, ended) = oneshot::channel();
    let work = move || {
        for name in names {
            if let Err(error) = local_path::purge(&root, &name) {
                tracing::warn!(%error, name, "a volume's data was not deleted; the next start tries again");
            }
        }
        let _ = done.send(());
    };
    if let Err(error) = std::thread::Builder::new().name("purge".into()).spawn(work) {
        tracing::warn!(%error, "no thread to delete volumes; the next start tries again");
    }
    ended
}

/// A streaming session: ends with its client, or with what it carries.
pub(super) fn session(work: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(work);
}

/// Connects to a loopback port inside a pod's network namespace (the machine's own without one). On a thread that
/// ends afterwards: a thread of the runtime must never change its namespace.
pub(super) async fn dial(netns: Option<PathBuf>, port: u16) -> Result<TcpStream, String> {
    let (send, receive) = oneshot::channel();
    let work = move || {
        let _ = send.send(dial_here(netns, port));
    };
    std::thread::Builder::new()
        .name("port-forward".into())
        .spawn(work)
        .map_err(|error| error.to_string())?;
    let stream = receive
        .await
        .map_err(|_| "the dialling thread ended".to_owned())??;
    TcpStream::from_std(stream).map_err(|error| error.to_string())
}

fn dial_here(netns: Option<PathBuf>, port: u16) -> Result<std::net::TcpStream, String> {
    if let Some(netns) = netns {
        let namespace = std::fs::File::open(&netns)
            .map_err(|error| format!("open the pod's network namespace: {error}"))?;
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET)
            .map_err(|errno| format!("enter the pod's network namespace: {errno}"))?;
    }
    let mut last = String::new();
    for address in [
        SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        SocketAddr::from((Ipv6Addr::LOCALHOST, port)),
    ] {
        match std::net::TcpStream::connect_timeout(&address, DIAL) {
            Ok(stream) => {
                let ready = stream
                    .set_nonblocking(true)
                    .and_then(|()| stream.set_nodelay(true));
                return ready.map(|()| stream).map_err(|error| error.to_string());
            }
            // The first address is the one that people mean.
            Err(error) if last.is_empty() => {
                last = format!("dial tcp4 {address}: connect: {}", reason(&error))
            }
            Err(_) => {}
        }
    }
    Err(last)
}

/// The kernel's words without Rust's error number.
fn reason(error: &std::io::Error) -> String {
    let text = error.to_string().to_lowercase();
    text.split(" (os error")
        .next()
        .unwrap_or_default()
        .to_owned()
}
