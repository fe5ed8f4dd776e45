//! Tracks the path to one WireGuard peer: which route is active, when it counts as lost, and which
//! routes to ping in the next *round* of pings. Does no I/O.
//!
//! A *route* is a way to reach the peer: directly at a UDP endpoint, or through a *relay* node. The
//! *path* is the state of all routes to the peer, and the *active* route is the one in use.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::keys::NodeId;
use crate::socket::Endpoint;

/// The interval between unanswered pings, until the route counts as lost.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// After this many unanswered pings, any route that answers replaces the active one.
const DOUBTFUL_AFTER_MISSES: u32 = 5;
/// After this many unanswered pings, the active route is reported as not working.
const LOST_AFTER_MISSES: u32 = 10;
/// One round in this many also pings the endpoints that would be better than the active route, or
/// that have never answered.
const ROUNDS_PER_UPGRADE: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Direct(Endpoint),
    Relayed(Relay),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Relay {
    pub id: NodeId,
    /// Whether the relay is a control-plane node. Those are preferred, because an untrusted relay
    /// could pass the pings and drop everything else.
    pub is_server: bool,
}

impl Route {
    fn is_same(self, other: Self) -> bool {
        match (self, other) {
            (Self::Direct(a), Self::Direct(b)) => a.remote == b.remote,
            _ => self == other,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct PathState {
    /// The endpoints that the peer publishes, the preferred one first.
    pub endpoints: Vec<SocketAddr>,
    /// The published endpoints at which the peer has answered.
    pub verified: BTreeSet<SocketAddr>,
    /// The route in use. It stays in use when it stops answering, until another route answers.
    pub active: Option<Route>,
    /// The time of the next round.
    pub due: Duration,
    pub rounds: u32,
    /// Rounds since the active route last answered.
    misses: u32,
}

impl PathState {
    /// The active route, unless it is lost.
    pub fn working(&self) -> Option<Route> {
        self.active.filter(|_| self.misses < LOST_AFTER_MISSES)
    }

    /// Whether there is no active route, or it has missed so many pings that any other may replace
    /// it.
    pub fn is_doubtful(&self) -> bool {
        self.active.is_none() || self.misses >= DOUBTFUL_AFTER_MISSES
    }

    /// Ranks a route. Lower is better: the published endpoints in their order, then an unpublished
    /// address (the peer's pings came from it through a NAT), then a control-plane node as relay,
    /// then any other relay.
    pub fn rank(&self, route: Route) -> usize {
        match route {
            Route::Direct(to) => (self
                .endpoints
                .iter()
                .position(|endpoint| *endpoint == to.remote))
            .unwrap_or(self.endpoints.len()),
            Route::Relayed(relay) => usize::MAX - usize::from(relay.is_server),
        }
    }

    /// Whether `route` would replace the active one if it answered. Of two unpublished addresses,
    /// `route` wins, because the NAT has probably dropped the active one's mapping.
    pub fn prefers(&self, route: Route) -> bool {
        let is_better = |active| match route {
            Route::Direct(_) => self.rank(route) <= self.rank(active),
            Route::Relayed(_) => self.rank(route) < self.rank(active),
        };
        self.active.is_none_or(|active| {
            !active.is_same(route) && (self.is_doubtful() || is_better(active))
        })
    }

    /// Whether the next round also tries relays: always if the path is doubtful, and in one of
    /// `ROUNDS_PER_UPGRADE` rounds if the active relay is not a control-plane node.
    pub fn needs_relay(&self) -> bool {
        let has_untrusted_relay = self
            .active
            .is_some_and(|active| self.rank(active) == usize::MAX);
        self.is_doubtful() || has_untrusted_relay && self.rounds.is_multiple_of(ROUNDS_PER_UPGRADE)
    }

    /// Starts a round, and returns the routes to ping. The caller adds the relays to try.
    /// `interval` is the time until the next round if the active route is lost.
    pub fn start_round(&mut self, now: Duration, interval: Duration) -> Vec<Route> {
        let is_upgrade_round = self.rounds.is_multiple_of(ROUNDS_PER_UPGRADE);
        let published = self.endpoints.iter().filter_map(|remote| {
            let route = Route::Direct((*remote).into());
            let is_active = self.active.is_some_and(|active| active.is_same(route));
            let is_useful = self.prefers(route) || !self.verified.contains(remote);
            (!is_active && is_useful && (is_upgrade_round || self.is_doubtful())).then_some(route)
        });
        let routes = self.active.into_iter().chain(published).collect();
        self.rounds = self.rounds.wrapping_add(1);
        self.misses = self.misses.saturating_add(1);
        self.due = now
            + if self.misses < LOST_AFTER_MISSES {
                RETRY_INTERVAL
            } else {
                interval
            };
        routes
    }

    /// Records a pong, and returns whether the active route has changed.
    pub fn record_pong(&mut self, route: Route, next_round: Duration) -> bool {
        let is_new = self.prefers(route);
        if is_new || self.active.is_some_and(|active| active.is_same(route)) {
            (self.active, self.misses, self.due) = (Some(route), 0, next_round);
        }
        is_new
    }
}
