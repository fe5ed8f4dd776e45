//! The peers' WireGuard sessions, looked up by IP address, session index or node ID. A node ID is a
//! short hash of the peer's public key.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn};
use ipnet::IpNet;
use parking_lot::Mutex;

use crate::config;
use crate::keys::{NodeId, PrivateKey, PublicKey};

/// The low bits of a session index, which `boringtun` chooses.
const SESSION_BITS: u32 = 8;

pub(super) struct Peer {
    pub id: NodeId,
    pub tunnel: Mutex<Tunn>,
    key: PublicKey,
    /// The upper 24 bits of the indexes that identify this peer's sessions in WireGuard messages.
    index: u32,
}

pub(super) struct Peers {
    private_key: PrivateKey,
    public_key: PublicKey,
    limiter: Arc<RateLimiter>,
    by_id: HashMap<NodeId, Arc<Peer>>,
    by_index: HashMap<u32, Arc<Peer>>,
    by_range: HashMap<IpNet, NodeId>,
    prefix_lengths: BTreeSet<u8>,
}

impl Peers {
    pub fn new(private_key: PrivateKey, limiter: Arc<RateLimiter>) -> Self {
        Self {
            public_key: private_key.public(),
            private_key,
            limiter,
            by_id: HashMap::new(),
            by_index: HashMap::new(),
            by_range: HashMap::new(),
            prefix_lengths: BTreeSet::new(),
        }
    }

    pub fn configure(&mut self, wanted: &[config::Peer]) {
        let keys = BTreeSet::from_iter(wanted.iter().map(|peer| peer.key));
        self.by_id.retain(|_, peer| keys.contains(&peer.key));
        self.by_index.retain(|_, peer| keys.contains(&peer.key));
        self.by_range.clear();
        for peer in wanted {
            let id = peer.key.id();
            if !self.by_id.contains_key(&id) {
                self.add(peer.key);
            }
            (self.by_range).extend(peer.allowed_ips.iter().map(|range| (range.trunc(), id)));
        }
        self.prefix_lengths = self.by_range.keys().map(IpNet::prefix_len).collect();
    }

    /// Discards the peer's sessions, so that a new handshake is needed.
    pub fn reset(&mut self, id: NodeId) {
        if let Some(peer) = self.by_id.remove(&id) {
            self.by_index.remove(&peer.index);
            self.add(peer.key);
        }
    }

    fn add(&mut self, key: PublicKey) {
        let mut indexes =
            std::iter::repeat_with(|| caravel_host::random::value::<u32>() >> SESSION_BITS);
        let index = indexes
            .find(|index| !self.by_index.contains_key(index))
            .unwrap_or_default();
        let (own, limiter) = (self.private_key.0.clone(), Some(self.limiter.clone()));
        let (preshared_key, keepalive) = (None, None);
        let peer = Arc::new(Peer {
            id: key.id(),
            tunnel: Mutex::new(Tunn::new(
                own,
                key.0.into(),
                preshared_key,
                keepalive,
                index,
                limiter,
            )),
            key,
            index,
        });
        self.by_id.insert(peer.id, peer.clone());
        self.by_index.insert(index, peer);
    }

    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.by_id.values().cloned().collect()
    }

    /// Returns the peer whose allowed IPs have the longest prefix that matches the address.
    pub fn owner(&self, address: IpAddr) -> Option<NodeId> {
        let lengths = self.prefix_lengths.iter().rev();
        let mut ranges = lengths.filter_map(|length| IpNet::new(address, *length).ok());
        ranges.find_map(|range| self.by_range.get(&range.trunc()).copied())
    }

    pub fn by_address(&self, address: IpAddr) -> Option<Arc<Peer>> {
        self.by_id.get(&self.owner(address)?).cloned()
    }

    /// The peer that a message claims to be from.
    pub fn sender(&self, message: &Packet<'_>) -> Option<Arc<Peer>> {
        let index = match message {
            Packet::HandshakeInit(initiation) => {
                let (private, public) = (&self.private_key.0, self.public_key.0.into());
                let handshake = parse_handshake_anon(private, &public, initiation).ok()?;
                return self
                    .by_id
                    .get(&PublicKey(handshake.peer_static_public).id())
                    .cloned();
            }
            Packet::HandshakeResponse(response) => response.receiver_idx,
            Packet::PacketCookieReply(cookie) => cookie.receiver_idx,
            Packet::PacketData(data) => data.receiver_idx,
        };
        self.by_index.get(&(index >> SESSION_BITS)).cloned()
    }
}
