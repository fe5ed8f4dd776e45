//! Records when this leader first saw each revision.
//!
//! Clocks differ between machines and may jump, so a node's silence is measured from here and not from the times that it writes. Upstream's
//! node lifecycle controller likewise counts from when it saw a Lease change.

use std::collections::VecDeque;
use std::time::Duration;

use caravel_api::Revision;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Revisions seen within this time are one sighting.
const TOGETHER: Duration = Duration::from_secs(1);
/// A server that did not look for so long was asleep, and may have missed what others had to say.
const ASLEEP: Duration = Duration::from_secs(5);

/// A revision, and when it was first and last observed.
#[derive(Clone, Copy)]
struct Observation {
    revision: Revision,
    first: Instant,
    last: Instant,
}

/// Reaches as far back as its user asks, one sighting a second.
pub(crate) struct RevisionClock {
    keep: Duration,
    known: Mutex<Observations>,
}

#[derive(Default)]
struct Observations {
    sightings: VecDeque<Observation>,
    looked: Option<Instant>,
}

impl Observations {
    fn forgive(&mut self, now: Instant) {
        let newest = self.sightings.back().copied();
        self.sightings.clear();
        self.sightings.extend(newest.map(|newest| Observation {
            first: now,
            last: now,
            ..newest
        }));
    }
}

impl RevisionClock {
    /// Tells ages up to `keep`; what is older is at least as old as that.
    pub fn new(keep: Duration) -> Self {
        RevisionClock {
            keep,
            known: Mutex::default(),
        }
    }

    /// Nobody could write until now, so nobody was silent: everything counts as seen just now.
    pub fn forgive(&self, now: Instant) {
        let mut known = self.known.lock();
        known.looked = Some(now);
        known.forgive(now);
    }

    /// All up to `revision` is known now. To be called each second or more often.
    pub fn note(&self, revision: Revision, now: Instant) {
        let mut known = self.known.lock();
        let looked = known.looked.replace(now);
        if looked.is_some_and(|looked| now.duration_since(looked) > ASLEEP) {
            known.forgive(now);
        }
        let known = &mut known.sightings;
        match known.back_mut() {
            Some(newest) if newest.revision >= revision => return,
            Some(newest) if now.duration_since(newest.first) < TOGETHER => {
                (newest.revision, newest.last) = (revision, now);
            }
            Some(_) | None => known.push_back(Observation {
                revision,
                first: now,
                last: now,
            }),
        }
        // The oldest that stays is older than what is asked for.
        while known
            .get(1)
            .is_some_and(|next| now.duration_since(next.last) > self.keep)
        {
            known.pop_front();
        }
    }

    /// How long ago `revision` was seen first; never more than it is, and zero if it was not.
    pub fn age(&self, revision: Revision, now: Instant) -> Duration {
        let known = &self.known.lock().sightings;
        let first = known.partition_point(|sighting| sighting.revision < revision);
        known
            .get(first)
            .map_or(Duration::ZERO, |seen| now.duration_since(seen.last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_counts_from_the_first_sight_and_reaches_back_far_enough() {
        let begun = Instant::now();
        let at = |tenths: u64| begun + Duration::from_millis(100 * tenths);
        let seen = RevisionClock::new(Duration::from_secs(40));
        assert_eq!(seen.age(Revision(1), begun), Duration::ZERO);
        // Revision 100 is there at the start; then one comes each tenth of a second.
        for tenth in 0..1000 {
            seen.note(Revision(100 + tenth), at(tenth));
        }
        seen.note(Revision(100), at(1000));
        for (revision, least, most) in [(1, 40, 42), (100, 40, 42), (900, 19, 20), (1099, 0, 1)] {
            let age = seen.age(Revision(revision), at(1000)).as_secs_f32();
            assert!(
                (least as f32..=most as f32).contains(&age),
                "{revision}: {age}"
            );
        }
        assert!(seen.known.lock().sightings.len() <= 43);
    }

    #[test]
    fn while_nobody_could_write_or_this_server_slept_nobody_was_silent() {
        let begun = Instant::now();
        let at = |second| begun + Duration::from_secs(second);
        let seen = RevisionClock::new(Duration::from_secs(40));
        let age = |second| seen.age(Revision(1), at(second)).as_secs();
        for second in 0..=30 {
            seen.note(Revision(1 + second / 10), at(second));
        }
        assert_eq!(age(30), 30);
        seen.forgive(at(31));
        assert_eq!(age(33), 2);
        seen.note(Revision(4), at(35));
        assert_eq!(age(35), 4);
        // Asleep until then.
        seen.note(Revision(4), at(95));
        assert_eq!(age(96), 1);
    }
}
