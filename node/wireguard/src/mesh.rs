//! Finds and keeps a path to every peer, by authenticated pings on WireGuard's own port. This
//! module does no I/O.
//!
//! A *route* is a way to reach a peer: directly at an endpoint, or through one relay node. A
//! peer's *path* is the route in use.
//!
//! A node behind a NAT cannot be reached until it sends something. Its pings open a mapping in the
//! NAT and keep it open, and the peer answers to the address from which they came. So a direct path
//! works if just one of the two nodes is reachable.
//!
//! ```text
//! a is public, and b and c are behind different NATs:
//! a - b  direct     a - c  direct     b - c  relayed through a
//! ```
//!
//! [`Mesh::tick`] sends the pings, and [`Mesh::receive`] adopts the best route that answers.

mod path;
mod probes;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ring::hmac;

use crate::config::{self, Path, PeerStatus};
use crate::keys::{NodeId, PrivateKey, PublicKey};
use crate::message::Envelope;
use crate::socket::Endpoint;
use path::{PathState, Relay, Route};

/// The interval between pings on a working path. It grows with the cluster, but stays below 30
/// seconds, after which a NAT may drop a mapping.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_INTERVAL: Duration = Duration::from_secs(20);
const INTERVAL_PER_PEER: Duration = Duration::from_millis(20);
/// A peer without a path is pinged through this many of the best relays, and through one of the
/// others in rotation.
const RELAYS_TRIED: usize = 3;

/// Where a datagram for a peer goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hop {
    pub endpoint: Endpoint,
    /// The header that names the sender and the final recipient. It is set only if `endpoint` is a
    /// relay's.
    pub envelope: Option<Envelope>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Send(Hop, Vec<u8>),
    /// The peer has restarted, or had forgotten this node. Discard its sessions, and also the time
    /// of its last handshake: its clock may have gone back, and WireGuard would reject its new
    /// handshakes as replays.
    Reset(NodeId),
    /// The path to the peer has changed.
    Rerouted(NodeId),
}

struct Peer {
    config: config::Peer,
    send_key: hmac::Key,
    receive_key: hmac::Key,
    path: PathState,
    /// This node's *epoch* towards the peer: a random number whose change tells the peer to discard
    /// its WireGuard sessions. It is new after a restart, and after the peer's Node was deleted and
    /// recreated.
    own_epoch: u64,
    /// The peer's epoch, or 0 until it has answered.
    epoch: u64,
    /// The timestamp in the peer's latest ping. A ping with an earlier timestamp may be a replay.
    latest_ping: u64,
    /// A late pong of the peer's former process must not change `epoch`. So only pongs to pings
    /// sent at this time or later may change it. The time is in milliseconds since start-up.
    min_ping_time_for_new_epoch: u64,
    /// Rate-limits the pings that this node sends in reaction to the peer's pings. It holds the
    /// current second, and the number of such pings in that second.
    pings_back: (u64, u8),
    /// The source addresses of the peer's latest pings and pongs. Only datagrams from these
    /// addresses are relayed on the peer's behalf.
    sources: VecDeque<SocketAddr>,
}

pub(crate) struct Mesh {
    private_key: PrivateKey,
    public_key: PublicKey,
    pub id: NodeId,
    /// The secret key of ping tokens. A pong repeats its ping's token, which proves that it answers
    /// a ping on that route.
    token_key: hmac::Key,
    peers: HashMap<NodeId, Peer>,
}

impl Mesh {
    pub fn new(private_key: PrivateKey) -> Self {
        let public_key = private_key.public();
        Self {
            private_key,
            public_key,
            id: public_key.id(),
            token_key: hmac::Key::new(
                hmac::HMAC_SHA256,
                &caravel_host::random::value::<[u8; 32]>(),
            ),
            peers: HashMap::new(),
        }
    }

    /// Replaces the set of peers, and returns the accepted ones. A peer with an unusable key, or
    /// with the ID of an earlier one, is left out.
    pub fn configure(&mut self, wanted: &[config::Peer]) -> Vec<config::Peer> {
        // The ID 0 is reserved, because in a ping or pong it means "no relay".
        let mut used_ids = HashSet::from([self.id, 0]);
        let mut old_peers = std::mem::take(&mut self.peers);
        let mut accepted = Vec::new();
        for config in wanted {
            let id = config.key.id();
            let is_new_id = used_ids.insert(id);
            if !is_new_id {
                continue;
            }
            // A peer whose key is unchanged keeps its path and its epochs.
            let known = old_peers
                .remove(&id)
                .filter(|peer| peer.config.key == config.key);
            let Some(mut peer) = known.or_else(|| self.new_peer(config)) else {
                continue;
            };
            if peer.path.endpoints != config.endpoints {
                peer.path.endpoints = config.endpoints.clone();
                // `verified` has the endpoints at which the peer has answered.
                (peer.path.verified).retain(|endpoint| config.endpoints.contains(endpoint));
                // Ping the new endpoints at once.
                peer.path.due = Duration::ZERO;
                peer.path.rounds = 0;
            }
            peer.config = config.clone();
            self.peers.insert(id, peer);
            accepted.push(config.clone());
        }
        accepted
    }

    fn new_peer(&self, config: &config::Peer) -> Option<Peer> {
        let [send_key, receive_key] = self.private_key.probe_keys(self.public_key, config.key)?;
        Some(Peer {
            config: config.clone(),
            send_key,
            receive_key,
            path: PathState::default(),
            // The lowest bit is set, because the epoch 0 means "unknown".
            own_epoch: caravel_host::random::value::<u64>() | 1,
            epoch: 0,
            latest_ping: 0,
            min_ping_time_for_new_epoch: 0,
            pings_back: (0, 0),
            sources: VecDeque::new(),
        })
    }

    fn interval(&self) -> Duration {
        (INTERVAL_PER_PEER * self.peers.len() as u32).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// Returns the pings that are due. `now` is the time since the process started.
    ///
    /// Each peer is pinged in *rounds*. The peer's [`PathState`] says when a round is due, and
    /// lists the active route and the direct routes to ping. This function adds the relays to try.
    pub fn tick(&mut self, now: Duration) -> Vec<Effect> {
        let interval = self.interval();
        let mut cached_relays = None;
        let mut pings = Vec::new();
        let due = self.peers.iter().filter(|(_, peer)| peer.path.due <= now);
        for id in Vec::from_iter(due.map(|(id, _)| *id)) {
            let Some(path) = self.peers.get_mut(&id).map(|peer| &mut peer.path) else {
                continue;
            };
            // Read these values first, because `start_round` changes them. A path is *doubtful* if
            // it has missed several pings, or does not exist.
            let (needs_relay, rotation) = (path.needs_relay(), path.rounds as usize);
            let is_doubtful = path.is_doubtful();
            let mut routes = path.start_round(now, interval);
            if needs_relay {
                // The list of relays is computed at most once for each tick.
                let relays = cached_relays.get_or_insert_with(|| self.relays());
                let candidates = best_and_one_other(relays, rotation);
                // A doubtful path accepts any relay. A working path is improved only by a server (a
                // control-plane node) as its relay. A peer is never its own relay.
                let tried =
                    candidates.filter(|relay| relay.id != id && (is_doubtful || relay.is_server));
                routes.extend(tried.copied().map(Route::Relayed));
            }
            pings.extend(
                routes
                    .into_iter()
                    .filter_map(|route| self.ping(now, id, route)),
            );
        }
        pings
    }

    /// Returns the possible relays: the peers with a working direct path. Servers come before other
    /// nodes. Within each of those two groups, peers behind NAT come last.
    fn relays(&self) -> Vec<Relay> {
        let relay = |(id, peer): (&NodeId, &Peer)| match peer.path.active? {
            Route::Direct(endpoint) if !peer.path.is_doubtful() => {
                // A peer that answers from an address that it does not publish is behind a NAT.
                let is_behind_nat = !peer.path.endpoints.contains(&endpoint.remote);
                // This is the sort key, in which `false` comes first.
                Some((!peer.config.is_server, is_behind_nat, *id))
            }
            _ => None,
        };
        let mut relays = Vec::from_iter(self.peers.iter().filter_map(relay));
        relays.sort_unstable();
        relays.into_iter().map(|(.., id)| self.relay(id)).collect()
    }

    fn relay(&self, id: NodeId) -> Relay {
        let is_server = self
            .peers
            .get(&id)
            .is_some_and(|peer| peer.config.is_server);
        Relay { id, is_server }
    }

    /// Returns where to send a datagram for the peer, by the route in use.
    pub fn hop(&self, peer: NodeId) -> Option<Hop> {
        self.hop_by(peer, self.peers.get(&peer)?.path.active?)
    }

    fn hop_by(&self, to: NodeId, route: Route) -> Option<Hop> {
        let (endpoint, envelope) = match route {
            Route::Direct(endpoint) => (endpoint, None),
            Route::Relayed(relay) => (self.direct(relay.id)?, Some(Envelope { from: self.id, to })),
        };
        Some(Hop { endpoint, envelope })
    }

    /// Returns the peer's endpoint if the route in use is direct.
    fn direct(&self, peer: NodeId) -> Option<Endpoint> {
        match self.peers.get(&peer)?.path.active? {
            Route::Direct(endpoint) => Some(endpoint),
            Route::Relayed(_) => None,
        }
    }

    /// Returns where to relay a datagram between two peers. It is relayed only over a direct path,
    /// so it cannot loop.
    pub fn forward(&self, envelope: Envelope, source: SocketAddr) -> Option<Endpoint> {
        let is_authentic = self.peers.get(&envelope.from)?.sources.contains(&source);
        if !is_authentic {
            return None;
        }
        self.direct(envelope.to)
    }

    /// Whether one of the latest authenticated pings or pongs of any peer came directly from `ip`.
    pub fn is_peer_source(&self, ip: IpAddr) -> bool {
        let mut sources = self.peers.values().flat_map(|peer| &peer.sources);
        sources.any(|source| source.ip() == ip)
    }

    pub fn status(&self) -> Vec<PeerStatus> {
        let path = |route| match route {
            Route::Direct(endpoint) => Some(Path::Direct(endpoint.remote)),
            Route::Relayed(relay) => Some(Path::Relayed(
                self.peers.get(&relay.id)?.config.name.clone(),
            )),
        };
        let mut all = Vec::from_iter(self.peers.values().map(|peer| PeerStatus {
            name: peer.config.name.clone(),
            path: peer.path.working().and_then(path),
            verified: peer.path.verified.clone(),
        }));
        all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        all
    }
}

/// The first `RELAYS_TRIED` relays, and one of the others, which `rotation` selects.
fn best_and_one_other(relays: &[Relay], rotation: usize) -> impl Iterator<Item = &Relay> {
    let (best, others) = relays.split_at(relays.len().min(RELAYS_TRIED));
    let other = if others.is_empty() {
        None
    } else {
        Some(&others[rotation % others.len()])
    };
    best.iter().chain(other)
}
