//! Builds the pings with which a node tests its routes to WireGuard peers, and handles incoming
//! pings and pongs. A route is direct, or leads through a relay. This module does no I/O, and
//! returns `Effect`s for the caller to carry out.
//!
//! Each ping and pong carries its sender's *epoch*, a random number that changes when the sender
//! loses its sessions, as in a restart. On seeing a new epoch, the receiver *resets*: it discards
//! its own sessions with the sender. It trusts only the epoch in a pong, because a ping may be a
//! replay. For example, after `b` has restarted:
//!
//! ```text
//! b -> a   ping   It has b's new epoch, which a does not trust yet.
//! a -> b   pong   It names b's old epoch, so b does not use the route yet.
//! a -> b   ping   a pings back, because the epoch was unknown.
//! b -> a   pong   a accepts the new epoch, and resets.
//! b -> a   ping   The pong to this ping names the new epoch, so b starts to use the route.
//! ```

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
/// The value of `Probe::via` on a direct route.
const NO_RELAY: NodeId = 0;
/// The value of `Peer::epoch` until the peer has answered for the first time.
const NO_EPOCH: u64 = 0;

impl Mesh {
    pub(super) fn ping(&self, now: Duration, to: NodeId, route: Route) -> Option<Effect> {
        let (peer, time) = (self.peers.get(&to)?, now.as_millis() as u64);
        let ping = Probe {
            is_pong: false,
            from: self.id,
            // This node's epoch, and the peer's epoch as far as this node knows it.
            epoch: peer.own_epoch,
            known_epoch: peer.epoch,
            time,
            via: match route {
                Route::Direct(_) => NO_RELAY,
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

    /// Handles a ping or a pong. `reply_hop` says where to send a reply. It has an `envelope` only
    /// if the datagram came through a relay.
    pub fn receive(&mut self, now: Duration, datagram: &[u8], reply_hop: Hop) -> Vec<Effect> {
        let key_of = |id| Some(&self.peers.get(&id)?.receive_key);
        let Some(probe) = Probe::verify(datagram, key_of) else {
            return Vec::new();
        };
        let route = match reply_hop.envelope {
            None => Route::Direct(reply_hop.endpoint),
            Some(_) => Route::Relayed(self.relay(probe.via)),
        };
        let effects = if probe.is_pong {
            self.on_pong(now, probe, route)
        } else {
            self.on_ping(now, probe, route, reply_hop)
        };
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
        // Do not take a source address from an old ping, which may be a replay.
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
        let mut effects = vec![Effect::Send(reply_hop, pong.sign(&peer.send_key))];
        // Ping back to verify an unknown epoch, or to test a route better than the one in use.
        if !is_known_epoch || peer.path.prefers(route) {
            let pings_in_this_second = peer.count_ping_back(now);
            if pings_in_this_second <= PINGS_BACK_PER_SECOND {
                effects.extend(self.ping(now, ping.from, route));
            }
        }
        Some(effects)
    }

    /// Handles a pong: checks that it answers a recent ping on `route`, updates the peer's epoch,
    /// and then records that the route works. Returns `None` if the pong is ignored.
    fn on_pong(&mut self, now: Duration, pong: Probe, route: Route) -> Option<Vec<Effect>> {
        let age = now.checked_sub(Duration::from_millis(pong.time))?;
        if age > MAX_PONG_AGE || pong.token != self.token(pong.from, pong.time, route) {
            return None;
        }
        self.mark_verified(pong.from, route);
        let next_ping_at = now + self.staggered_interval(pong.from);
        let mut effects = Vec::new();
        let peer = self.peers.get_mut(&pong.from)?;
        if pong.epoch != peer.epoch {
            // Only the pong to a recent ping may change the epoch (`pong.time` is the ping's time).
            // A late pong from the peer's former process would bring back its old epoch.
            if pong.time < peer.min_ping_time_for_new_epoch {
                return None;
            }
            if peer.epoch != NO_EPOCH {
                effects.push(Effect::Reset(pong.from));
            }
            peer.epoch = pong.epoch;
            // The peer's ping times count from the start of its process.
            peer.latest_ping = 0;
            // Limit the rate of resets.
            peer.min_ping_time_for_new_epoch = (now + MIN_RESET_INTERVAL).as_millis() as u64;
        }
        // From now on, pongs to earlier pings are out of date, and must not change the epoch.
        peer.min_ping_time_for_new_epoch = peer.min_ping_time_for_new_epoch.max(pong.time);
        peer.record_source(route);
        // Use the route only once the peer knows this node's epoch. The peer resets when it learns
        // the epoch, which would destroy a session that began earlier.
        if pong.known_epoch == peer.own_epoch {
            let has_route_changed = peer.path.record_pong(route, next_ping_at);
            if has_route_changed {
                effects.push(Effect::Rerouted(pong.from));
            }
        }
        Some(effects)
    }

    /// The interval between pings, shortened by up to an eighth depending on the peer's ID, so that
    /// the peers are not all pinged at the same moment.
    fn staggered_interval(&self, peer: NodeId) -> Duration {
        const SLOTS: u32 = 64;
        let slot = (peer % u64::from(SLOTS)) as u32;
        let interval = self.interval();
        interval - interval * slot / (8 * SLOTS)
    }

    /// Records that the peer has answered at the route's endpoint, if the peer publishes that
    /// endpoint. All other peers lose the endpoint's verification, because an address can move to
    /// another machine.
    fn mark_verified(&mut self, id: NodeId, route: Route) {
        let Route::Direct(Endpoint { remote, .. }) = route else {
            return;
        };
        let needs_marking = self.peers.get(&id).is_some_and(|peer| {
            peer.path.endpoints.contains(&remote) && !peer.path.verified.contains(&remote)
        });
        if !needs_marking {
            return;
        }
        for peer in self.peers.values_mut() {
            peer.path.verified.remove(&remote);
        }
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.path.verified.insert(remote);
        }
    }
}

impl Peer {
    /// Counts an attempt to ping back, and returns the number of attempts in the current second.
    fn count_ping_back(&mut self, now: Duration) -> u8 {
        let (second, count) = &mut self.pings_back;
        if *second != now.as_secs() {
            (*second, *count) = (now.as_secs(), 0);
        }
        *count = count.saturating_add(1);
        *count
    }

    /// Remembers the source address of a direct ping or pong. Only datagrams from such addresses
    /// are relayed for this peer.
    fn record_source(&mut self, route: Route) {
        let Route::Direct(endpoint) = route else {
            return;
        };
        self.sources.retain(|source| *source != endpoint.remote);
        self.sources.push_front(endpoint.remote);
        self.sources.truncate(MAX_SOURCES);
    }
}
