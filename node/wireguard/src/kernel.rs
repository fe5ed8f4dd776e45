//! Configures the kernel's WireGuard. Traffic to a peer with a direct path never passes through
//! this process.
//!
//! A peer without a direct path is reached through a *relay*, a third node that forwards messages
//! in both directions. The kernel cannot use a relay by itself, so the endpoint of such a peer is
//! set to a loopback address that belongs to that peer alone. This process receives the kernel's
//! messages at that address, wraps them in an *envelope* that names the peer, and sends them to the
//! relay.
//!
//! ```text
//! kernel WireGuard -> 127.67.0.1 -> this process -> relay node -> peer
//! ```

mod netlink;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use netlink_packet_wireguard::{WireguardAttribute, WireguardDeviceFlags};
use parking_lot::{Mutex, RwLock};

use crate::config::{Config, Peer};
use crate::device::{Device, Receiver, Underlay};
use crate::keys::{NodeId, PrivateKey};
use crate::mesh::Hop;
use crate::socket::{self, BUFFER_BYTES, Endpoint, Socket};
use netlink::Netlink;

/// The peers' loopback addresses count up from here.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 67, 0, 1);

/// The kernel's endpoints are checked every five seconds, because a tick lasts 250 ms.
const TICKS_BETWEEN_CHECKS: u64 = 20;

struct Entry {
    config: Peer,
    /// The peer's loopback address.
    address: IpAddr,
    /// The endpoint that the kernel should use for the peer.
    endpoint: Option<SocketAddr>,
}

#[derive(Default)]
struct Peers {
    by_id: HashMap<NodeId, Entry>,
    by_address: HashMap<IpAddr, NodeId>,
}

pub(crate) struct Kernel {
    netlink: Mutex<Netlink>,
    peers: RwLock<Peers>,
    /// The socket that receives on all the peers' loopback addresses, at `loopback_port`.
    loopback: Socket,
    loopback_port: u16,
    wireguard_port: u16,
}

impl Kernel {
    /// Configures the link, and removes the peers of an earlier process. The kernel's sessions with
    /// those peers are useless, because the other nodes discard their side of each session when
    /// they notice the restart.
    pub fn open(config: &Config, key: &PrivateKey) -> io::Result<Self> {
        let mut netlink = Netlink::open(config.link)?;
        netlink.set(vec![
            WireguardAttribute::PrivateKey(key.0.to_bytes()),
            WireguardAttribute::ListenPort(config.port),
            WireguardAttribute::Flags(WireguardDeviceFlags::ReplacePeers),
        ])?;
        let (loopback, loopback_port) = socket::loopback()?;
        Ok(Self {
            netlink: Mutex::new(netlink),
            peers: RwLock::default(),
            loopback,
            loopback_port,
            wireguard_port: config.port,
        })
    }
}

impl Device for Kernel {
    /// Removes the peers that are no longer wanted, and then adds or updates the others. A new peer
    /// gets the lowest free loopback address. It has no endpoint until `reroute` sets one.
    fn configure(&self, wanted: &[Peer]) -> io::Result<()> {
        let (mut peers, mut netlink) = (self.peers.write(), self.netlink.lock());
        let Peers { by_id, by_address } = &mut *peers;
        let wanted: HashMap<_, _> = wanted.iter().map(|peer| (peer.key.id(), peer)).collect();
        let is_removed = |id: &NodeId, entry: &mut Entry| {
            wanted
                .get(id)
                .is_none_or(|peer| peer.key != entry.config.key)
        };
        for (_, entry) in by_id.extract_if(is_removed) {
            by_address.remove(&entry.address);
            netlink.remove_peer(entry.config.key)?;
        }
        let mut addresses =
            (u32::from(FIRST_ADDRESS)..).map(|bits| IpAddr::from(Ipv4Addr::from(bits)));
        for (id, peer) in wanted {
            let is_new_or_changed = by_id
                .get(&id)
                .is_none_or(|known| known.config.allowed_ips != peer.allowed_ips);
            if is_new_or_changed {
                // This call also adds a new peer to the kernel.
                netlink.set_allowed_ips(peer)?;
            }
            let entry = by_id.entry(id).or_insert_with(|| Entry {
                config: peer.clone(),
                address: (addresses.find(|address| !by_address.contains_key(address)))
                    .unwrap_or(FIRST_ADDRESS.into()),
                endpoint: None,
            });
            entry.config = peer.clone();
            by_address.insert(entry.address, id);
        }
        Ok(())
    }

    /// Discards a peer's sessions, by removing the peer and adding it again.
    fn reset(&self, peer: NodeId) -> io::Result<()> {
        let (peers, mut netlink) = (self.peers.read(), self.netlink.lock());
        let Some(Entry {
            config, endpoint, ..
        }) = peers.by_id.get(&peer)
        else {
            return Ok(());
        };
        netlink.remove_peer(config.key)?;
        netlink.set_allowed_ips(config)?;
        if let Some(endpoint) = endpoint {
            netlink.set_endpoint(config.key, *endpoint)?;
        }
        Ok(())
    }

    /// Sets the peer's endpoint in the kernel: the peer's real address on a direct path, and its
    /// loopback address on a relayed path. `hop` has an envelope only on a relayed path.
    fn reroute(&self, peer: NodeId, hop: Hop) -> io::Result<()> {
        let mut peers = self.peers.write();
        let Some(entry) = peers.by_id.get_mut(&peer) else {
            return Ok(());
        };
        let on_loopback = (entry.address, self.loopback_port).into();
        let endpoint = if hop.envelope.is_some() {
            on_loopback
        } else {
            hop.endpoint.remote
        };
        entry.endpoint = Some(endpoint);
        self.netlink.lock().set_endpoint(entry.config.key, endpoint)
    }

    /// Undoes WireGuard's roaming. The kernel switches a peer's endpoint to the address from which
    /// it last received a message of that peer. But pings monitor only the path that this process
    /// has chosen, so the endpoint is set back to the chosen path.
    fn tick(&self, _: &Underlay, number: u64) -> io::Result<()> {
        if !number.is_multiple_of(TICKS_BETWEEN_CHECKS) {
            return Ok(());
        }
        let (peers, mut netlink) = (self.peers.read(), self.netlink.lock());
        for (key, found) in netlink.endpoints()? {
            let wanted = peers.by_id.get(&key.id()).and_then(|entry| entry.endpoint);
            let Some(wanted) = wanted else {
                continue;
            };
            if wanted.ip() != found.ip() || wanted.port() != found.port() {
                netlink.set_endpoint(key, wanted)?;
            }
        }
        Ok(())
    }

    /// Forwards the messages that the kernel sends to the peers' loopback addresses. Even a peer
    /// with a direct path can get some, because the kernel replies there to a relayed message.
    /// `underlay` has the node's UDP port and the next hop towards each peer.
    fn transmit(&self, underlay: &Underlay) -> io::Error {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let received = match self.loopback.receive(&mut buffer) {
                Ok(received) if received.from.remote.port() == self.wireguard_port => received,
                Err(error) if error.raw_os_error() == Some(libc::EBADF) => return error,
                _ => continue,
            };
            // The address to which the kernel has sent the message identifies the peer.
            let address = received.from.local;
            let peer = address.and_then(|ip| self.peers.read().by_address.get(&ip).copied());
            if let Some(hop) = peer.and_then(|peer| underlay.mesh.read().hop(peer)) {
                // The kernel may have coalesced several messages of `received.size` bytes each.
                for message in received.bytes.chunks(received.size) {
                    underlay.port.send_one(hop, message);
                }
            }
        }
    }

    /// Passes relayed messages to the kernel, as if they came from their sender's loopback address.
    fn receiver<'a>(&'a self, _: &'a Underlay) -> Receiver<'a> {
        let remote = (Ipv4Addr::LOCALHOST, self.wireguard_port).into();
        Box::new(move |messages| {
            for (message, reply_hop) in messages {
                let Some(envelope) = reply_hop.envelope else {
                    continue;
                };
                // A reply would go to the message's sender, so `envelope.to` is that sender.
                let local = self
                    .peers
                    .read()
                    .by_id
                    .get(&envelope.to)
                    .map(|sender| sender.address);
                if local.is_some() {
                    self.loopback
                        .send(Endpoint { remote, local }, message, message.len());
                }
            }
        })
    }
}
