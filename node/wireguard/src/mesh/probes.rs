//! Builds pings, and handles incoming pings and pongs. Pure.

use std::time::Duration;

use ring::hmac;

use super::path::Route;
use super::{Effect, Hop, Mesh, Peer};
use crate::keys::NodeId;
use crate::message::Probe;
use crate::socket::Endpoint;

/// Older pongs are ignored, because they may be replays.
const PONG_WITHIN: Duration = Duration::from_secs(10);
/// The minimum time between two resets of a peer, each of which takes the kernel milliseconds.
const BETWEEN_RESETS: Duration = Duration::from_secs(1);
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

    /// Computes the token that binds a ping to its route. The peer cannot compute it, so it cannot
    /// answer for an address at which it does not receive.
    fn token(&self, peer: NodeId, time: u64, route: Route) -> u64 {
        let text = match route {
            Route::Direct(endpoint) => format!("{peer} {time} {}", endpoint.remote),
            Route::Relayed(relay) => format!("{peer} {time} {}", relay.id),
        };
        let tag = hmac::sign(&self.token_key, text.as_bytes());
        u64::from_be_bytes(tag.as_ref().first_chunk().copied().unwrap_or_default())
    }

    /// Handles a probe. `back` is the hop for a reply to its sender.
    pub fn receive(&mut self, now: Duration, datagram: &[u8], back: Hop) -> Vec<Effect> {
        let key_of = |id| Some(&self.peers.get(&id)?.receive_key);
        let effects = Probe::verify(datagram, key_of).and_then(|probe| {
            let route = match back.envelope {
                None => Route::Direct(back.endpoint),
                Some(_) => Route::Relayed(self.relay(probe.via)),
            };
            if probe.is_pong {
                self.on_pong(now, probe, route)
            } else {
                self.on_ping(now, probe, route, back)
            }
        });
        effects.unwrap_or_default()
    }

    /// Answers a ping. A ping may be a replay, so it never changes the path. At most it triggers a
    /// ping from this node, whose pong can.
    fn on_ping(
        &mut self,
        now: Duration,
        ping: Probe,
        route: Route,
        back: Hop,
    ) -> Option<Vec<Effect>> {
        let peer = self.peers.get_mut(&ping.from)?;
        let is_known = ping.epoch == peer.epoch;
        if is_known && ping.time >= peer.latest_ping {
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
        let pong = Effect::Send(back, pong.sign(&peer.send_key));
        let pings_back = (!is_known || peer.path.prefers(route)) && peer.may_ping_back(now);
        let own = pings_back.then(|| self.ping(now, ping.from, route));
        Some(std::iter::once(pong).chain(own.flatten()).collect())
    }

    fn on_pong(&mut self, now: Duration, pong: Probe, route: Route) -> Option<Vec<Effect>> {
        let age = now.checked_sub(Duration::from_millis(pong.time))?;
        if age > PONG_WITHIN || pong.token != self.token(pong.from, pong.time, route) {
            return None;
        }
        self.verify(pong.from, route);
        // Vary the interval by peer, so that the rounds do not all coincide.
        let next_round = now + self.interval() - self.interval() * (pong.from % 64) as u32 / 512;
        let mut effects = Vec::new();
        let peer = self.peers.get_mut(&pong.from)?;
        if pong.epoch != peer.epoch {
            // Ignore a late pong from the peer's former process, and resets that come too fast.
            if pong.time < peer.new_epoch_from {
                return None;
            }
            effects.extend((peer.epoch != 0).then_some(Effect::Reset(pong.from)));
            (peer.epoch, peer.latest_ping) = (pong.epoch, 0);
            peer.new_epoch_from = (now + BETWEEN_RESETS).as_millis() as u64;
        }
        peer.new_epoch_from = peer.new_epoch_from.max(pong.time);
        peer.record_source(route);
        // Use the route only once the peer knows this node's epoch. An earlier session would be
        // lost when the peer resets.
        if pong.known_epoch == peer.own_epoch && peer.path.answered(route, next_round) {
            effects.push(Effect::Rerouted(pong.from));
        }
        Some(effects)
    }

    /// Marks the route's endpoint as verified for this peer, and for no other: an address can move
    /// to another machine, so the latest answer counts.
    fn verify(&mut self, id: NodeId, route: Route) -> Option<()> {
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

    fn record_source(&mut self, route: Route) {
        let Route::Direct(endpoint) = route else {
            return;
        };
        self.sources.retain(|source| *source != endpoint.remote);
        self.sources.push_front(endpoint.remote);
        self.sources.truncate(MAX_SOURCES);
    }
}
