//! The main loop of the WireGuard process. It connects the UDP port, a WireGuard device, and the
//! *mesh*, which finds a path to each peer with *probes*: pings and pongs. The process has one
//! thread for each socket, one for outgoing packets, and one for the timers.
//!
//! Two nodes that cannot reach each other send through a third, a *relay*. Such a datagram has an
//! *envelope*, a header with its sender and its recipient. A *hop* says where to send a datagram
//! for a peer: a UDP address, and an envelope if that address is a relay's.

use std::io;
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
        let (service, (failure_sender, failures)) = (Arc::new(self), mpsc::sync_channel(1));
        service.configure(&service.config)?;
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
        let (mut version, mut reported) = (None, None);
        for tick in 0_u64.. {
            match read_if_changed(config_file, &mut version) {
                Ok(Some(config)) if config.equals_except_peers(&service.config) => {
                    service.configure(&config)?
                }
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
            if tick.is_multiple_of(4)
                && let Err(error) = service.report(status_file, &mut reported)
            {
                tracing::warn!(%error, "the paths are not reported");
            }
            if let Ok(error) = failures.recv_timeout(TICK) {
                return Err(error);
            }
        }
        Ok(())
    }

    fn configure(&self, config: &Config) -> io::Result<()> {
        // The lock is held throughout, so that no peer is rerouted before the device knows that
        // peer.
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

    fn receive(&self, socket: &Socket) -> io::Error {
        let (mut buffer, mut deliver) =
            (vec![0; BUFFER_BYTES], self.device.receiver(&self.underlay));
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
    /// this node, each with the hop for a reply.
    fn demultiplex<'a>(&self, received: &Received<'a>) -> Vec<(&'a [u8], Hop)> {
        let (endpoint, mut rest, mut messages) = (received.from, received.bytes, Vec::new());
        // Ignore datagrams from pod addresses, so that the tunnel never runs inside itself.
        let is_pod = |range: &IpNet| range.contains(&endpoint.remote.ip());
        if self.config.pod_ranges.iter().any(is_pod) {
            return messages;
        }
        let own = self.underlay.mesh.read().id;
        while !rest.is_empty() {
            let (length, payload, envelope) = match Envelope::first(rest) {
                Some((envelope, wrapped)) if envelope.to != own => {
                    // The datagram is for another node. Relay it in a single send, together with
                    // the following datagrams that have the same envelope and length.
                    let same_envelope_and_size = rest.chunks(wrapped.len()).take_while(|next| {
                        Envelope::first(next).is_some_and(|parsed| parsed == (envelope, *next))
                    });
                    let (run, after) = rest.split_at(same_envelope_and_size.map(<[u8]>::len).sum());
                    let next = self.underlay.mesh.read().forward(envelope, endpoint.remote);
                    if let Some(next) = next {
                        self.underlay.port.send(next, run, wrapped.len());
                    }
                    rest = after;
                    continue;
                }
                Some((envelope, wrapped)) => (
                    wrapped.len(),
                    &wrapped[RELAY_HEADER..],
                    Some(envelope.reversed()),
                ),
                None => {
                    // The kernel coalesces datagrams, each of `received.size` bytes except the
                    // last.
                    let length = received.size.min(rest.len());
                    (length, &rest[..length], None)
                }
            };
            rest = &rest[length..];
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
}

/// Reads the configuration if its inode or modification time differs from `version`. This detects
/// every change, because the daemon always replaces the file with a new one.
fn read_if_changed(file: &Path, version: &mut Option<[i64; 3]>) -> io::Result<Option<Config>> {
    use std::os::unix::fs::MetadataExt as _;
    let metadata = std::fs::metadata(file)?;
    let current = Some([
        metadata.ino() as i64,
        metadata.mtime(),
        metadata.mtime_nsec(),
    ]);
    if std::mem::replace(version, current) == current {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(&std::fs::read(file)?)?))
}
