//! The main loop of the WireGuard process. It connects the UDP port, a WireGuard device, and the
//! [`Mesh`], which sends probes to find a path to each peer. The process has one thread for each
//! socket, one for outgoing packets, and one for the timers.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use parking_lot::RwLock;

use crate::config::{Config, Implementation, Status};
use crate::device::{Device, Underlay};
use crate::keys::PrivateKey;
use crate::mesh::{Effect, Hop, Mesh};
use crate::message::{Envelope, FIRST_CARAVEL_TYPE, RELAY_HEADER};
use crate::socket::{BUFFER_BYTES, Port, Received, Socket};
use crate::{kernel, spawn, userspace};

const TICK: Duration = Duration::from_millis(250);
const TICKS_PER_REPORT: u64 = 4;

pub struct Service {
    config: Config,
    /// The network beneath the tunnel: the UDP port and the mesh.
    underlay: Underlay,
    device: Box<dyn Device>,
    started: Instant,
}

impl Service {
    /// Opens the sockets and the device, which needs `CAP_NET_ADMIN` and `CAP_NET_RAW`. Afterwards,
    /// only the kernel implementation needs `CAP_NET_ADMIN`.
    pub fn open(config: Config, key: PrivateKey) -> io::Result<Self> {
        let port = Port::open(config.implementation, config.port)?;
        let device: Box<dyn Device> = match config.implementation {
            Implementation::Kernel => Box::new(kernel::Kernel::open(&config, &key)?),
            Implementation::UserSpace => Box::new(userspace::UserSpace::open(key.clone())?),
        };
        let mesh = RwLock::new(Mesh::new(key));
        Ok(Self {
            config,
            underlay: Underlay { port, mesh },
            device,
            started: Instant::now(),
        })
    }

    /// Applies changes of the configuration file, and writes the status file. Returns when the
    /// configuration is removed, or when anything other than the peers changes, because such a
    /// change needs a restart.
    pub fn run(self, config_file: &Path, status_file: &Path) -> io::Result<()> {
        let service = Arc::new(self);
        let (failure_sender, failures) = mpsc::sync_channel(1);
        service.configure(&service.config)?;
        // Start the receiving threads and the sending thread. Each reports its fatal error to
        // `failures`. This thread then runs the timers.
        for index in 0..service.underlay.port.sockets().count() {
            let shared = service.clone();
            spawn::thread("receive", &failure_sender, move || {
                let socket = shared.underlay.port.sockets().nth(index);
                socket.map_or(io::ErrorKind::NotFound.into(), |socket| {
                    shared.receive(socket)
                })
            })?;
        }
        let shared = service.clone();
        spawn::thread("transmit", &failure_sender, move || {
            shared.device.transmit(&shared.underlay)
        })?;
        let (mut config_version, mut reported_status) = (None, None);
        for tick in 0_u64.. {
            match read_if_changed(config_file, &mut config_version) {
                Ok(Some(config)) if config.equals_except_peers(&service.config) => {
                    service.configure(&config)?
                }
                // More than the peers has changed, so the process must restart.
                Ok(Some(_)) => break,
                Ok(None) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => tracing::warn!(%error, "the last configuration stays in use"),
            }
            let effects = service
                .underlay
                .mesh
                .write()
                .tick(service.started.elapsed());
            service.apply(effects);
            if let Err(error) = service.device.tick(&service.underlay, tick) {
                tracing::warn!(%error, "cannot check WireGuard's peers");
            }
            if tick.is_multiple_of(TICKS_PER_REPORT)
                && let Err(error) = service.report(status_file, &mut reported_status)
            {
                tracing::warn!(%error, "the paths are not reported");
            }
            // Sleep until the next tick, unless another thread fails.
            if let Ok(error) = failures.recv_timeout(TICK) {
                return Err(error);
            }
        }
        Ok(())
    }

    fn configure(&self, config: &Config) -> io::Result<()> {
        // Once the mesh has a new peer, another thread may find a path to the peer and pass that
        // path to the device. Hold the mesh's lock until the device has the peer too.
        let mut mesh = self.underlay.mesh.write();
        self.device.configure(&mesh.configure(&config.peers))
    }

    fn report(&self, file: &Path, reported: &mut Option<Status>) -> io::Result<()> {
        let status = Status {
            implementation: self.config.implementation,
            peers: self.underlay.mesh.read().status(),
        };
        if reported.as_ref() != Some(&status) {
            caravel_host::files::replace_unflushed(file, serde_json::to_vec(&status)?, 0o644)?;
            *reported = Some(status);
        }
        Ok(())
    }

    /// Carries out the mesh's decisions. A [`Hop`] is the address at which a peer is reached, which
    /// is either the peer's own or that of a relaying node.
    fn apply(&self, effects: Vec<Effect>) {
        for effect in effects {
            let result = match effect {
                Effect::Send(hop, probe) => {
                    self.underlay.port.send_one(hop, &probe);
                    continue;
                }
                Effect::Reset(peer) => self.device.reset(peer),
                Effect::Rerouted(peer) => {
                    let mesh = self.underlay.mesh.read();
                    mesh.hop(peer)
                        .map_or(Ok(()), |hop| self.device.reroute(peer, hop))
                }
            };
            if let Err(error) = result {
                tracing::warn!(%error, "cannot change a WireGuard peer");
            }
        }
    }

    /// Receives datagrams until the socket is closed, and returns that error.
    fn receive(&self, socket: &Socket) -> io::Error {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut deliver = self.device.receiver(&self.underlay);
        loop {
            match socket.receive(&mut buffer) {
                Ok(received) => deliver(&self.demultiplex(&received)),
                Err(error) if error.raw_os_error() == Some(libc::EBADF) => return error,
                // Ignore other errors: a remote machine can cause them, with an ICMP error or a
                // short datagram.
                Err(_) => {}
            }
        }
    }

    /// Answers probes, and relays datagrams for other nodes. Returns the WireGuard messages for
    /// this node, each with the [`Hop`] that says where to send a reply. `received` can hold several
    /// datagrams, because the kernel coalesces those from one source.
    ///
    /// Two nodes that cannot reach each other send through a third, a relay. Such a datagram starts
    /// with an [`Envelope`], which names its sender and its recipient.
    fn demultiplex<'a>(&self, received: &Received<'a>) -> Vec<(&'a [u8], Hop)> {
        let endpoint = received.from;
        let mut rest = received.bytes;
        let mut messages = Vec::new();
        // Ignore datagrams from pod addresses, so that the tunnel never runs inside itself.
        let is_pod = |range: &IpNet| range.contains(&endpoint.remote.ip());
        if self.config.pod_ranges.iter().any(is_pod) {
            return messages;
        }
        let own_id = self.underlay.mesh.read().id;
        // Each iteration takes one datagram from the front of `rest`, or a batch of them to relay.
        while !rest.is_empty() {
            let (payload, envelope) = match Envelope::first(rest) {
                // The datagram is for another node, and this node is the relay.
                Some((envelope, datagram)) if envelope.to != own_id => {
                    rest = self.relay(rest, envelope, datagram.len(), endpoint.remote);
                    continue;
                }
                // The datagram came through a relay, so a reply needs the reversed envelope.
                Some((envelope, datagram)) => {
                    rest = &rest[datagram.len()..];
                    (&datagram[RELAY_HEADER..], Some(envelope.reversed()))
                }
                // The datagram came directly. Each has `received.size` bytes, except the last.
                None => {
                    let (datagram, after) = rest.split_at(received.size.min(rest.len()));
                    rest = after;
                    (datagram, None)
                }
            };
            let reply_hop = Hop { endpoint, envelope };
            // The first byte is the message type. A payload of one of Caravel's types is a probe,
            // and any other is WireGuard's.
            if payload
                .first()
                .is_some_and(|kind| *kind >= FIRST_CARAVEL_TYPE)
            {
                let now = self.started.elapsed();
                let effects = self.underlay.mesh.write().receive(now, payload, reply_hop);
                self.apply(effects);
            } else {
                messages.push((payload, reply_hop));
            }
        }
        messages
    }

    /// Relays the leading datagrams of `bytes` that have this `envelope` and `length`, in a single
    /// send. Returns the bytes after them.
    fn relay<'a>(
        &self,
        bytes: &'a [u8],
        envelope: Envelope,
        length: usize,
        source: SocketAddr,
    ) -> &'a [u8] {
        let alike = bytes
            .chunks(length)
            .take_while(|&datagram| Envelope::first(datagram) == Some((envelope, datagram)));
        let (batch, after) = bytes.split_at(alike.map(<[u8]>::len).sum());
        let recipient = self.underlay.mesh.read().forward(envelope, source);
        if let Some(recipient) = recipient {
            self.underlay.port.send(recipient, batch, length);
        }
        after
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    modified_seconds: i64,
    modified_nanoseconds: i64,
}

/// Reads the configuration if its inode or modification time differs from `version`. This detects
/// every change, because the daemon always replaces the file with a new one.
fn read_if_changed(file: &Path, version: &mut Option<FileVersion>) -> io::Result<Option<Config>> {
    use std::os::unix::fs::MetadataExt as _;
    let metadata = std::fs::metadata(file)?;
    let current = FileVersion {
        inode: metadata.ino(),
        modified_seconds: metadata.mtime(),
        modified_nanoseconds: metadata.mtime_nsec(),
    };
    if *version == Some(current) {
        return Ok(None);
    }
    *version = Some(current);
    Ok(Some(serde_json::from_slice(&std::fs::read(file)?)?))
}
