//! Builds the pings with which a node tests its routes to WireGuard peers, and handles incoming
//! pings and pongs. Both are *probes*. `Mesh` holds this node's state for all its peers. It does no
//! I/O, and returns `Effect`s for the caller to carry out.
//!
//! A *route* leads to a peer directly or through a relay. A peer's `path` tracks its routes, and
//! which of them is in use. A node's *epoch* is a random number that changes when the node loses
//! its sessions with a peer, as in a restart. On seeing a new epoch, the peer *resets*: it discards
//! its own sessions with that node.

use std::time::Duration;

use ring::hmac;

use super::path::Route;
use super::{Effect, Hop, Mesh, Peer};
use crate::keys::NodeId;
use crate::message::Probe;
use crate::socket::Endpoint;

/// The maximum age of the ping that a pong answers. Older pongs are ignored, because they may be
/// replays.
const MAX_PONG_AGE: Duration = Duration::from_secs(10);
/// The minimum time between two resets for the same peer. A reset takes milliseconds in the kernel.
const MIN_RESET_INTERVAL: Duration = Duration::from_secs(1);
/// The most pings per second that a peer's pings may trigger. Without a limit, two nodes that lose
/// all pongs would keep pinging each other.
const PINGS_BACK_PER_SECOND: u8 = 8;
/// The source addresses kept per peer: an internal and an external one in each IP family.
const MAX_SOURCES: usize = 4;

impl Mesh {
    pub(super) fn ping(&self, now: Duration, to: NodeId, route: Route) -> Option<Effect> {
        let (peer, time) = (self.peers.get(&to)?, now.as_millis() as u64);
        let ping = Probe {
            is_pong: false,
            from: self.id,
            epoch: peer.own_epoch,
            known_epoch: peer.epoch,
            time,
            via: match route {
                Route::Direct(_) => 0,
                Route::Relayed(relay) => relay.id,
            },
            token: self.token(to, time, route),
        };
        Some(Effect::Send(
            self.hop_by(to, route)?,
            ping.sign(&peer.send_key),
        ))
    }

    /// Computes the token that binds a ping to its route. The pong must repeat the token. Only this
    /// node can compute it, so a peer cannot answer for an address at which the peer does not
    /// receive pings.
    fn token(&self, peer: NodeId, time: u64, route: Route) -> u64 {
        let text = match route {
            Route::Direct(endpoint) => format!("{peer} {time} {}", endpoint.remote),
            Route::Relayed(relay) => format!("{peer} {time} {}", relay.id),
        };
        let tag = hmac::sign(&self.token_key, text.as_bytes());
        u64::from_be_bytes(tag.as_ref().first_chunk().copied().unwrap_or_default())
    }

    /// Handles a probe. `reply_hop` says where to send a reply. It has an `envelope` only if the
    /// probe came through a relay.
    pub fn receive(&mut self, now: Duration, datagram: &[u8], reply_hop: Hop) -> Vec<Effect> {
        let key_of = |id| Some(&self.peers.get(&id)?.receive_key);
        let effects = Probe::verify(datagram, key_of).and_then(|probe| {
            let route = match reply_hop.envelope {
                None => Route::Direct(reply_hop.endpoint),
                Some(_) => Route::Relayed(self.relay(probe.via)),
            };
            if probe.is_pong {
                self.on_pong(now, probe, route)
            } else {
                self.on_ping(now, probe, route, reply_hop)
            }
        });
        effects.unwrap_or_default()
    }

    /// Answers a ping. A ping may be a replay, so it never changes the route in use. At most, this
    /// node sends a ping of its own on the same route, whose pong may then change the route in use.
    fn on_ping(
        &mut self,
        now: Duration,
        ping: Probe,
        route: Route,
        reply_hop: Hop,
    ) -> Option<Vec<Effect>> {
        let peer = self.peers.get_mut(&ping.from)?;
        let is_known_epoch = ping.epoch == peer.epoch;
        if is_known_epoch && ping.time >= peer.latest_ping {
            peer.latest_ping = ping.time;
            peer.record_source(route);
        }
        let pong = Probe {
            is_pong: true,
            from: self.id,
            epoch: peer.own_epoch,
            known_epoch: peer.epoch,
            ..ping
        };
        let pong = Effect::Send(reply_hop, pong.sign(&peer.send_key));
        let should_ping_back =
            (!is_known_epoch || peer.path.prefers(route)) && peer.may_ping_back(now);
        let own_ping = should_ping_back.then(|| self.ping(now, ping.from, route));
        Some(std::iter::once(pong).chain(own_ping.flatten()).collect())
    }

    fn on_pong(&mut self, now: Duration, pong: Probe, route: Route) -> Option<Vec<Effect>> {
        let age = now.checked_sub(Duration::from_millis(pong.time))?;
        if age > MAX_PONG_AGE || pong.token != self.token(pong.from, pong.time, route) {
            return None;
        }
        self.mark_verified(pong.from, route);
        // Vary the interval by peer, so that the peers are not all pinged at the same moment.
        let next_round = now + self.interval() - self.interval() * (pong.from % 64) as u32 / 512;
        let mut effects = Vec::new();
        let peer = self.peers.get_mut(&pong.from)?;
        if pong.epoch != peer.epoch {
            // Keep the epoch if the answered ping is too old: the pong may be from the peer's
            // former process, or the last reset was too recent.
            if pong.time < peer.min_ping_time_for_new_epoch {
                return None;
            }
            // An epoch of 0 means that the peer had never answered, so no reset is needed.
            effects.extend((peer.epoch != 0).then_some(Effect::Reset(pong.from)));
            (peer.epoch, peer.latest_ping) = (pong.epoch, 0);
            peer.min_ping_time_for_new_epoch = (now + MIN_RESET_INTERVAL).as_millis() as u64;
        }
        peer.min_ping_time_for_new_epoch = peer.min_ping_time_for_new_epoch.max(pong.time);
        peer.record_source(route);
        // Use the route only once the peer knows this node's epoch. The peer resets when it learns
        // the epoch, which would destroy a session that began earlier. `record_pong` returns
        // whether the route in use has changed.
        if pong.known_epoch == peer.own_epoch && peer.path.record_pong(route, next_round) {
            effects.push(Effect::Rerouted(pong.from));
        }
        Some(effects)
    }

    /// Records that the peer has answered at the route's endpoint, if the peer publishes that
    /// endpoint. All other peers lose the endpoint's verification, because an address can move to
    /// another machine.
    fn mark_verified(&mut self, id: NodeId, route: Route) -> Option<()> {
        let Route::Direct(Endpoint { remote, .. }) = route else {
            return None;
        };
        let path = &self.peers.get(&id)?.path;
        if path.endpoints.contains(&remote) && !path.verified.contains(&remote) {
            for peer in self.peers.values_mut() {
                peer.path.verified.remove(&remote);
            }
            self.peers.get_mut(&id)?.path.verified.insert(remote);
        }
        Some(())
    }
}

impl Peer {
    fn may_ping_back(&mut self, now: Duration) -> bool {
        let (second, count) = &mut self.pings_back;
        if *second != now.as_secs() {
            (*second, *count) = (now.as_secs(), 0);
        }
        *count = count.saturating_add(1);
        *count <= PINGS_BACK_PER_SECOND
    }

    /// Remembers the source address of a direct probe. Only datagrams from such addresses are
    /// relayed for this peer.
    fn record_source(&mut self, route: Route) {
        let Route::Direct(endpoint) = route else {
            return;
        };
        self.sources.retain(|source| *source != endpoint.remote);
        self.sources.push_front(endpoint.remote);
        self.sources.truncate(MAX_SOURCES);
    }
}
