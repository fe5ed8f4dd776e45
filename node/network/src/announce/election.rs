//! Elects the owner of a virtual IP. Each machine runs this state machine, which does no I/O.
//!
//! The machines that could own the address are the candidates. As in VRRP, they send each other
//! *advertisements*, which say that the sender claims or owns the address. A new owner also
//! *announces* the address to all hosts, by gratuitous ARP or its IPv6 equivalent.
//!
//! An owner keeps its address until it fails or its [`Fitness`] becomes poor, so a former owner
//! that comes back causes no failover. In this failover, `skew` is a short delay that differs
//! between machines:
//!
//! ```text
//!    0 ms         the owner sends its last advertisement, and dies
//! 1200 ms + skew  a standby machine advertises `Claiming`
//! 1350 ms + skew  no greater claim has arrived, so it owns and announces the address
//! ```

use std::cmp::Ordering;
use std::time::{Duration, Instant};

pub(super) const ADVERTISEMENT_INTERVAL: Duration = Duration::from_millis(300);
/// Without an advertisement for this long, the owner counts as dead.
const OWNER_TIMEOUT: Duration = Duration::from_millis(1200);
const MAX_SKEW_MS: u64 = 300;
/// A candidate becomes the owner if no greater claim arrives within this time.
const CLAIM_DURATION: Duration = Duration::from_millis(150);
/// A new owner sends this many announcements, `ANNOUNCEMENT_INTERVAL` apart. They must outlast the
/// few seconds for which the kernel of a killed owner still answers ARP requests for the address.
const ANNOUNCEMENTS: u8 = 8;
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(500);

/// How suitable a machine is as an owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fitness {
    /// A poor machine owns an address only if there is no other candidate.
    Poor,
    #[default]
    Fair,
    /// A good machine takes an address over from an owner that is poor.
    Good,
}

/// The sender's claim to an address. A later variant wins, and the greater sender ID breaks a tie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    /// The owner has given the address up.
    Released,
    /// The sender owns or claims the address, but its fitness is poor.
    Poor,
    /// The sender is about to take over.
    Claiming,
    /// The sender owns the address.
    Held,
}

/// At `until`, `Standby` becomes `Claiming`, and `Claiming` becomes `Owner`. An owner has
/// `announcements` left to send, and `next` is the time of the next one.
#[derive(Clone, Copy, Debug)]
enum State {
    Standby { until: Instant },
    Claiming { until: Instant },
    Owner { announcements: u8, next: Instant },
}

#[derive(Debug)]
pub(super) struct Election {
    id: u64,
    /// A fixed extra delay that differs between machines, so that few candidates claim at once.
    skew: Duration,
    state: State,
    /// The time of the last tick or received advertisement.
    last_active: Instant,
    /// Whether the next tick must advertise this machine's claim, to overrule a weaker one.
    must_advertise: bool,
}

/// The frames to send after a tick.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Step {
    /// Advertise now, before the interval has passed.
    pub advertise: bool,
    /// Send a gratuitous ARP or an unsolicited neighbour advertisement.
    pub announce: bool,
}

impl Election {
    /// `seed` differs between machines and between addresses, which spreads the addresses over the
    /// machines.
    pub fn new(id: u64, seed: u64, now: Instant) -> Self {
        let skew = Duration::from_millis(seed % MAX_SKEW_MS);
        let until = now + OWNER_TIMEOUT + skew;
        Self {
            id,
            skew,
            state: State::Standby { until },
            last_active: now,
            must_advertise: false,
        }
    }

    pub fn is_owner(&self) -> bool {
        matches!(self.state, State::Owner { .. })
    }

    /// Returns the claim that this machine advertises, or `None` on standby.
    pub fn claim(&self, fitness: Fitness) -> Option<Claim> {
        match self.state {
            State::Standby { .. } => None,
            _ if fitness == Fitness::Poor => Some(Claim::Poor),
            State::Claiming { .. } => Some(Claim::Claiming),
            State::Owner { .. } => Some(Claim::Held),
        }
    }

    /// Handles another machine's advertisement. `generation` is `Greater` if the sender's cluster
    /// has replaced this machine's by a restore or reset. The newer cluster always wins (ADR 52).
    pub fn on_advertisement(
        &mut self,
        (sender, generation): (u64, Ordering),
        claim: Claim,
        fitness: Fitness,
        now: Instant,
    ) {
        self.reclaim_after_pause(now);
        // A poor machine waits longer than any skew, so that all other candidates claim first.
        let earliest_claim = match fitness {
            Fitness::Poor => now + self.skew + Duration::from_millis(MAX_SKEW_MS),
            _ => now + self.skew,
        };
        // A standby machine treats the address as free if the sender has released it, or if the
        // sender is poor and this machine is good.
        let can_replace_sender = claim == Claim::Poor && fitness == Fitness::Good;
        let is_vacant = claim == Claim::Released || can_replace_sender;
        // The generations are compared first, then the claims, and then the IDs.
        let by_claim_and_id = match self.claim(fitness) {
            Some(own_claim) => (claim, sender).cmp(&(own_claim, self.id)),
            // A standby machine loses to any sender of the same generation.
            None => Ordering::Greater,
        };
        let sender_wins = claim != Claim::Released && generation.then(by_claim_and_id).is_gt();
        match &mut self.state {
            // Claim the address without waiting for the owner to time out.
            State::Standby { until } if is_vacant => *until = earliest_claim.min(*until),
            // Yield to the sender, or stay on standby, and restart the timeout.
            _ if sender_wins => {
                let until = earliest_claim + OWNER_TIMEOUT;
                self.state = State::Standby { until };
            }
            // This machine keeps the address, and tells the sender so.
            State::Owner {
                announcements,
                next,
            } => {
                self.must_advertise = true;
                // The sender may have acted as the owner too, so the hosts on the network may have
                // cached its MAC address. Announce the address again.
                if matches!(claim, Claim::Held | Claim::Poor) {
                    *announcements = ANNOUNCEMENTS;
                    *next = now;
                }
            }
            // The sender has lost, so advertise any claim of this machine at once.
            _ => self.must_advertise = true,
        }
    }

    /// Advances the timers, and returns what to send. Call it several times per
    /// [`ADVERTISEMENT_INTERVAL`].
    pub fn tick(&mut self, now: Instant) -> Step {
        self.reclaim_after_pause(now);
        let mut step = Step {
            advertise: std::mem::take(&mut self.must_advertise),
            announce: false,
        };
        match self.state {
            // No owner has advertised in time, so claim the address.
            State::Standby { until } if until <= now => {
                let until = now + CLAIM_DURATION;
                self.state = State::Claiming { until };
                step.advertise = true;
            }
            // No greater claim has arrived, so take the address.
            State::Claiming { until } if until <= now => {
                self.state = State::Owner {
                    announcements: ANNOUNCEMENTS,
                    next: now,
                };
                step.advertise = true;
            }
            _ => {}
        }
        if let State::Owner {
            announcements,
            next,
        } = &mut self.state
            && *announcements > 0
            && *next <= now
        {
            *announcements -= 1;
            *next = now + ANNOUNCEMENT_INTERVAL;
            step.announce = true;
        }
        step
    }

    /// After a pause of this process, an owner goes back to `Claiming`. Another machine may have
    /// taken over, and should keep the address. `Claiming` always loses to that machine's `Held`.
    fn reclaim_after_pause(&mut self, now: Instant) {
        let was_paused = now.duration_since(self.last_active) > OWNER_TIMEOUT;
        self.last_active = now;
        if was_paused && self.is_owner() {
            let until = now + CLAIM_DURATION;
            self.state = State::Claiming { until };
            self.must_advertise = true;
        }
    }
}

#[cfg(test)]
#[path = "election_tests.rs"]
mod tests;
