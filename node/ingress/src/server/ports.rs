//! Opens a listening port of the Ingress proxy. If another program occupies the port, it reports
//! that and retries. During an upgrade, the old and the new proxy process listen on the same port.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_client::Api;
use caravel_ingress_rules::traffic::LISTENERS;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use socket2::{Socket, Type};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use super::Config;

const BACKLOG: i32 = 4096;
const RETRY: Duration = Duration::from_secs(2);
/// Repeats the Event about an occupied port every half hour, because Events expire after an hour.
const FAILURES_PER_EVENT: u64 = 900;

pub(super) struct Port {
    pub listener: TcpListener,
    /// Every proxy that listens on the port holds a shared lock on this file.
    lock: File,
    /// A file named after the socket's inode. It tells the node's daemon that this socket belongs
    /// to a proxy, and not to another program that occupies the port.
    mark: PathBuf,
}

impl Drop for Port {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.mark);
    }
}

impl Port {
    /// Waits until another proxy listens on the port too. The other proxy's shared lock then makes
    /// the exclusive lock fail.
    pub async fn handed_over(&self) {
        while self.lock.try_lock().is_ok() {
            // This proxy is still alone. Go back to a shared lock, so that another can join.
            _ = self.lock.lock_shared();
            sleep(Duration::from_millis(100)).await;
        }
    }
}

fn try_open(address: SocketAddr, run_dir: &Path) -> io::Result<Port> {
    let (port, marks) = (address.port(), run_dir.join(LISTENERS));
    std::fs::create_dir_all(&marks)?;
    let lock = File::create(run_dir.join(format!("ingress.{port}.lock")))?;
    if lock.try_lock().is_ok() {
        // No other proxy has the port, so check that it is free by binding without SO_REUSEPORT.
        // With that option, the bind would succeed beside any other program that sets it too.
        let probe = std::net::TcpListener::bind(address)?;
        drop(probe);
    }
    let socket = bound(address)?;
    let inode = File::from(socket.as_fd().try_clone_to_owned()?)
        .metadata()?
        .ino();
    let mark = marks.join(inode.to_string());
    File::create(&mark)?;
    socket.listen(BACKLOG)?;
    let listener = TcpListener::from_std(socket.into())?;
    lock.lock_shared()?;
    Ok(Port {
        listener,
        lock,
        mark,
    })
}

pub(super) async fn open(port: u16, config: &Config) -> Port {
    let mut failures = 0;
    loop {
        match try_open((config.listen, port).into(), &config.run_dir) {
            Ok(port) => return port,
            Err(error) if failures % FAILURES_PER_EVENT == 0 => {
                let message = format!(
                    "{} not served on port {port} of this node: {error}",
                    if matches!(port, super::HTTP | super::HTTPS) {
                        "Ingresses are"
                    } else {
                        "A Gateway is"
                    }
                );
                tracing::warn!("{message}");
                let events = Api::namespaced(config.client.clone(), "default");
                _ = timeout(
                    RETRY,
                    events.create(&Default::default(), &event(&config.node, message)),
                )
                .await;
            }
            Err(_) => {}
        }
        failures += 1;
        sleep(RETRY).await;
    }
}

/// Binds a socket. Accepted connections inherit its options. SO_REUSEPORT lets a replacement
/// process bind too, so that an upgrade leaves no gap.
fn bound(address: SocketAddr) -> io::Result<Socket> {
    let configure = |socket: &Socket| {
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(true)?;
        socket.set_nonblocking(true)?;
        socket.set_tcp_nodelay(true)?;
        crate::server::timeouts::detect_dead_peer(socket)
    };
    if matches!(address.port(), super::HTTP | super::HTTPS) {
        // Ports 80 and 443 use a socket that was reserved while this process was still root.
        return caravel_privileges::sockets::bind(address, Type::STREAM, configure);
    }
    // Any other port is a Gateway's node port. Its socket is created as the unprivileged user, as
    // the next proxy's will be, because SO_REUSEPORT requires that both have the same owner.
    let socket = Socket::new(socket2::Domain::for_address(address), Type::STREAM, None)?;
    configure(&socket)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn event(node: &str, message: String) -> Event {
    let now = caravel_host::clock::machine_now();
    Event {
        metadata: ObjectMeta {
            name: Some(caravel_api::generate::event_name(node, now.as_nanosecond())),
            ..ObjectMeta::default()
        },
        // kubectl looks for a node's events with the node's name in place of the UID.
        involved_object: ObjectReference {
            kind: Some("Node".into()),
            name: Some(node.into()),
            uid: Some(node.into()),
            ..ObjectReference::default()
        },
        type_: Some("Warning".into()),
        reason: Some("IngressPortUnavailable".into()),
        message: Some(message),
        source: Some(EventSource {
            component: Some("ingress-proxy".into()),
            host: Some(node.into()),
        }),
        count: Some(1),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        ..Event::default()
    }
}
