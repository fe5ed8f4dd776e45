//! The interface that the kernel and user-space implementations of WireGuard share.
//!
//! A [`Hop`] says where to send a peer's datagrams: to the peer's own UDP endpoint, or to the
//! endpoint of a node that relays them.

use std::io;

use parking_lot::RwLock;

use crate::config::Peer;
use crate::keys::NodeId;
use crate::mesh::{Hop, Mesh};
use crate::socket::Port;

/// The network beneath the tunnel: the UDP port, and the paths to the peers.
pub(crate) struct Underlay {
    pub port: Port,
    pub mesh: RwLock<Mesh>,
}

/// An implementation of WireGuard.
pub(crate) trait Device: Send + Sync {
    /// Replaces the set of peers. Peers that remain in the set keep their sessions.
    fn configure(&self, peers: &[Peer]) -> io::Result<()>;
    /// Forgets a peer's sessions and the time of its last handshake.
    fn reset(&self, peer: NodeId) -> io::Result<()>;
    /// Tells the device that the path to a peer has changed.
    fn reroute(&self, _peer: NodeId, _hop: Hop) -> io::Result<()> {
        Ok(())
    }
    /// Runs the periodic work. `number` counts the calls, which are 250 ms apart.
    fn tick(&self, underlay: &Underlay, number: u64) -> io::Result<()>;
    /// Sends the outgoing packets of the tunnel's network interface to the peers. Returns only on a
    /// fatal error.
    fn transmit(&self, underlay: &Underlay) -> io::Error;
    /// Returns a handler for one receiving thread. The handler takes a batch of received WireGuard
    /// messages, each with the hop to which a reply is sent.
    fn receiver<'a>(&'a self, underlay: &'a Underlay) -> Receiver<'a>;
}

pub(crate) type Receiver<'a> = Box<dyn FnMut(&[(&[u8], Hop)]) + 'a>;
