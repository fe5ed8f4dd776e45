//! One machine's part in electing the owner of one address. Pure.
//!
//! An owner keeps its address while it is fit, so a machine that returns moves nothing.

use std::cmp::Ordering;
use std::time::{Duration, Instant};

/// Between an owner's advertisements.
pub(super) const INTERVAL: Duration = Duration::from_millis(300);
/// Without an advertisement for this long, the owner is gone.
const SILENCE: Duration = Duration::from_millis(1200);
/// Each candidate waits up to this much longer, so that few claim at once.
const SKEW_MS: u64 = 300;
/// A claim is open to objection for this long.
const OBJECTION: Duration = Duration::from_millis(150);
/// A new owner repeats its announcement until a former one, killed with the address on its link, has lost it.
const ANNOUNCEMENTS: u8 = 8;
const REPEAT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fitness {
    /// Owns an address only if nobody else wants it.
    Poor,
    #[default]
    Fair,
    /// Takes an address from an owner that is poor.
    Good,
}

/// What an advertisement says of an address. The greater one wins, and then the greater sender.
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
    objects: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Step {
    /// Advertise now, before the interval has passed.
    pub advertise: bool,
    /// Tell the segment's hosts where the address is.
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
            objects: false,
        }
    }

    pub fn is_owner(&self) -> bool {
        matches!(self.state, State::Owner { .. })
    }

    /// `None` on standby.
    pub fn claim(&self, fitness: Fitness) -> Option<Claim> {
        match self.state {
            State::Standby { .. } => None,
            _ if fitness == Fitness::Poor => Some(Claim::Poor),
            State::Claiming { .. } => Some(Claim::Claiming),
            State::Owner { .. } => Some(Claim::Held),
        }
    }

    /// `generation` compares the sender's cluster with this machine's. The newer one wins, whatever the claims are (ADR 52).
    pub fn hear(
        &mut self,
        (sender, generation): (u64, Ordering),
        claim: Claim,
        fitness: Fitness,
        now: Instant,
    ) {
        self.doubt_after_pause(now);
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
                self.objects = true;
                // Hosts may have heard the other's announcement last.
                if matches!(claim, Claim::Held | Claim::Poor) {
                    (*announcements, *next) = (ANNOUNCEMENTS, now);
                }
            }
            _ => self.objects = true,
        }
    }

    /// To be called several times within [`INTERVAL`].
    pub fn tick(&mut self, now: Instant) -> Step {
        self.doubt_after_pause(now);
        let mut step = Step {
            advertise: std::mem::take(&mut self.objects),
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

    /// A process that was stopped for a while may have been replaced, and must not take its address back by rank.
    fn doubt_after_pause(&mut self, now: Instant) {
        let paused = now.duration_since(std::mem::replace(&mut self.last_tick, now)) > SILENCE;
        if paused && self.is_owner() {
            let until = now + OBJECTION;
            (self.state, self.objects) = (State::Claiming { until }, true);
        }
    }
}

#[cfg(test)]
#[path = "election_tests.rs"]
mod tests;
