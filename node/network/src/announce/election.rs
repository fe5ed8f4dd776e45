//! One machine's state machine for electing the owner of one virtual IP. Pure.
//!
//! An *advertisement* tells the other candidates that the sender claims or owns the address. An
//! *announcement* is a gratuitous ARP or an unsolicited neighbour advertisement for all hosts. An
//! owner keeps its address while it is fit, so a machine that returns causes no failover.
//!
//! ```text
//!    0 ms  the owner sends its last advertisement, and dies
//! 1200 ms  plus its skew, a standby machine advertises `Claiming`
//! 1350 ms  plus its skew, no greater claim has arrived: it owns and announces the address
//! ```

use std::cmp::Ordering;
use std::time::{Duration, Instant};

/// The time between an owner's advertisements.
pub(super) const INTERVAL: Duration = Duration::from_millis(300);
/// Without an advertisement for this long, the owner is gone.
const SILENCE: Duration = Duration::from_millis(1200);
/// Each candidate waits up to this much longer, so that few claim at once.
const SKEW_MS: u64 = 300;
/// A candidate becomes the owner if no greater claim arrives within this time.
const OBJECTION: Duration = Duration::from_millis(150);
/// A new owner repeats its announcement this often, `REPEAT` apart. That outlasts the address's
/// lifetime on the link of a former owner that was killed.
const ANNOUNCEMENTS: u8 = 8;
const REPEAT: Duration = Duration::from_millis(500);

/// How suitable a machine is as an owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fitness {
    /// Owns an address only if there is no other candidate.
    Poor,
    #[default]
    Fair,
    /// Takes an address from an owner that is poor.
    Good,
}

/// The sender's claim to an address. The greater claim wins, and the greater sender ID breaks a
/// tie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    Released,
    Poor,
    Claiming,
    Held,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Standby { until: Instant },
    Claiming { until: Instant },
    Owner { announcements: u8, next: Instant },
}

#[derive(Debug)]
pub(super) struct Election {
    id: u64,
    skew: Duration,
    state: State,
    last_tick: Instant,
    must_object: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Step {
    /// Advertise now, before the interval has passed.
    pub advertise: bool,
    /// Send a gratuitous ARP or an unsolicited neighbour advertisement.
    pub announce: bool,
}

impl Election {
    /// `seed` differs between machines and between addresses, which spreads the addresses over the machines.
    pub fn new(id: u64, seed: u64, now: Instant) -> Self {
        let skew = Duration::from_millis(seed % SKEW_MS);
        let until = now + SILENCE + skew;
        Self {
            id,
            skew,
            state: State::Standby { until },
            last_tick: now,
            must_object: false,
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

    /// Handles another machine's advertisement. `generation` compares the generation of the
    /// sender's cluster with this machine's. The newer one wins, whatever the claims are (ADR 52).
    pub fn hear(
        &mut self,
        (sender, generation): (u64, Ordering),
        claim: Claim,
        fitness: Fitness,
        now: Instant,
    ) {
        self.reclaim_after_pause(now);
        let soon = match fitness {
            Fitness::Poor => now + self.skew + Duration::from_millis(SKEW_MS),
            _ => now + self.skew,
        };
        let is_vacant =
            claim == Claim::Released || claim == Claim::Poor && fitness == Fitness::Good;
        let own = self.claim(fitness).map(|own| (own, self.id));
        let wins =
            claim != Claim::Released && generation.then(Some((claim, sender)).cmp(&own)).is_gt();
        match &mut self.state {
            State::Standby { until } if is_vacant => *until = soon.min(*until),
            _ if wins => {
                let until = soon + SILENCE;
                self.state = State::Standby { until };
            }
            State::Owner {
                announcements,
                next,
            } => {
                self.must_object = true;
                // The segment's hosts may have cached the other owner's MAC address.
                if matches!(claim, Claim::Held | Claim::Poor) {
                    (*announcements, *next) = (ANNOUNCEMENTS, now);
                }
            }
            _ => self.must_object = true,
        }
    }

    /// Advances the timers, and returns what to send. Call it several times per [`INTERVAL`].
    pub fn tick(&mut self, now: Instant) -> Step {
        self.reclaim_after_pause(now);
        let mut step = Step {
            advertise: std::mem::take(&mut self.must_object),
            announce: false,
        };
        match self.state {
            State::Standby { until } if until <= now => {
                let until = now + OBJECTION;
                (self.state, step.advertise) = (State::Claiming { until }, true);
            }
            State::Claiming { until } if until <= now => {
                let (announcements, next) = (ANNOUNCEMENTS, now);
                (self.state, step.advertise) = (
                    State::Owner {
                        announcements,
                        next,
                    },
                    true,
                );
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
            (*announcements, *next, step.announce) = (*announcements - 1, now + REPEAT, true);
        }
        step
    }

    /// Demotes an owner to a candidate if its process was paused. Another machine may have taken
    /// over meanwhile, and must not lose the address in a tie between two owners.
    fn reclaim_after_pause(&mut self, now: Instant) {
        let paused = now.duration_since(std::mem::replace(&mut self.last_tick, now)) > SILENCE;
        if paused && self.is_owner() {
            let until = now + OBJECTION;
            (self.state, self.must_object) = (State::Claiming { until }, true);
        }
    }
}

#[cfg(test)]
#[path = "election_tests.rs"]
mod tests;
