//! Chooses the route to one WireGuard peer: direct to a UDP endpoint, or through a relay node. This
//! module does no I/O.
//!
//! The routes are pinged in rounds. If the active route stops answering, each round is a miss:
//!
//! ```text
//! 0.0 s   miss 1    The route is pinged again every 0.5 s.
//! 2.0 s   miss 5    The path is doubtful: any route that answers replaces the active one.
//! 4.5 s   miss 10   The route is lost, and the rounds return to the normal interval.
//! ```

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
    /// Like `==`, but compares direct routes only by their remote address.
    fn is_same(self, other: Self) -> bool {
        match (self, other) {
            (Self::Direct(a), Self::Direct(b)) => a.remote == b.remote,
            _ => self == other,
        }
    }
}

/// The state of all routes to one peer.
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
        if self.is_lost() { None } else { self.active }
    }

    fn is_lost(&self) -> bool {
        self.misses >= LOST_AFTER_MISSES
    }

    fn is_active(&self, route: Route) -> bool {
        self.active.is_some_and(|active| active.is_same(route))
    }

    /// Whether this round looks for a better route, even if the active one works.
    fn is_upgrade_round(&self) -> bool {
        self.rounds.is_multiple_of(ROUNDS_PER_UPGRADE)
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
            Route::Direct(to) => {
                let mut published = self.endpoints.iter();
                let position = published.position(|endpoint| *endpoint == to.remote);
                position.unwrap_or(self.endpoints.len())
            }
            Route::Relayed(relay) if relay.is_server => usize::MAX - 1,
            Route::Relayed(_) => usize::MAX,
        }
    }

    /// Whether `route` would replace the active one if it answered. Of two unpublished addresses,
    /// `route` wins, because the NAT has probably dropped the active one's mapping.
    pub fn prefers(&self, route: Route) -> bool {
        let Some(active) = self.active else {
            return true;
        };
        if active.is_same(route) {
            return false;
        }
        if self.is_doubtful() {
            return true;
        }
        match route {
            Route::Direct(_) => self.rank(route) <= self.rank(active),
            Route::Relayed(_) => self.rank(route) < self.rank(active),
        }
    }

    /// Whether the next round also tries relays: always if the path is doubtful, and in one of
    /// `ROUNDS_PER_UPGRADE` rounds if the active relay is not a control-plane node.
    pub fn needs_relay(&self) -> bool {
        let has_untrusted_relay =
            matches!(self.active, Some(Route::Relayed(relay)) if !relay.is_server);
        self.is_doubtful() || (has_untrusted_relay && self.is_upgrade_round())
    }

    /// Starts a round, and returns the routes to ping. The caller adds the relays to try.
    /// `interval` is the time until the next round if the active route is lost.
    pub fn start_round(&mut self, now: Duration, interval: Duration) -> Vec<Route> {
        let mut routes = Vec::from_iter(self.active);
        if self.is_upgrade_round() || self.is_doubtful() {
            for remote in &self.endpoints {
                let route = Route::Direct((*remote).into());
                let is_worth_trying = self.prefers(route) || !self.verified.contains(remote);
                if is_worth_trying && !self.is_active(route) {
                    routes.push(route);
                }
            }
        }
        self.rounds = self.rounds.wrapping_add(1);
        // Assume a miss, and schedule a retry. `record_pong` undoes both.
        self.misses = self.misses.saturating_add(1);
        let delay = if self.is_lost() {
            interval
        } else {
            RETRY_INTERVAL
        };
        self.due = now + delay;
        routes
    }

    /// Records a pong, and returns whether the active route has changed.
    pub fn record_pong(&mut self, route: Route, next_round: Duration) -> bool {
        let replaces_active = self.prefers(route);
        if replaces_active || self.is_active(route) {
            self.active = Some(route);
            self.misses = 0;
            self.due = next_round;
        }
        replaces_active
    }
}
