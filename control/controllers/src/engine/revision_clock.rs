//! Records when this server, the leader, first saw each revision of the datastore.
//!
//! Clocks differ between machines and may jump, so the timestamps that a node writes cannot show
//! how old the node's last heartbeat is. Instead, the age is measured from when the leader first
//! saw the revision of that write. Upstream's node lifecycle controller likewise counts from when
//! it saw a Lease change.
//!
//! An *observation* is the newest revision that was seen during one second. A revision's age counts
//! from the end of the first observation that includes the revision, so the age is never
//! overestimated.
//!
//! ```text
//! observations:   revision 100 at 0 s, revision 107 at 1 s, revision 120 at 2 s
//! ages at 10 s:   revision 90: 10 s, revision 105: 9 s, revision 121: 0 s (not seen yet)
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use caravel_api::Revision;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Revisions that are seen within this time are merged into one observation.
const RESOLUTION: Duration = Duration::from_secs(1);
/// If two calls of `observe` are further apart than this, the server is assumed to have been
/// paused, and may have missed heartbeats. All ages are then reset.
const MAX_GAP: Duration = Duration::from_secs(5);

/// Stands for the revisions that were first seen between `start` and `end`, and holds the newest.
#[derive(Clone, Copy)]
struct Observation {
    revision: Revision,
    start: Instant,
    end: Instant,
}

/// Keeps about one observation per second, for the duration `keep`.
pub(crate) struct RevisionClock {
    keep: Duration,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    observations: VecDeque<Observation>,
    /// The time of the last call of `observe` or `reset_ages`.
    last_call: Option<Instant>,
}

impl History {
    /// Keeps only the newest revision, as if it was first seen at `now`.
    fn reset_ages(&mut self, now: Instant) {
        if let Some(Observation { revision, .. }) = self.observations.pop_back() {
            self.observations.clear();
            self.observations.push_back(Observation {
                revision,
                start: now,
                end: now,
            });
        }
    }
}

impl RevisionClock {
    /// Ages up to `keep` are measured. An older revision is reported as at least that old.
    pub fn new(keep: Duration) -> Self {
        RevisionClock {
            keep,
            history: Mutex::default(),
        }
    }

    /// Resets all ages to zero. The caller does this while the store accepts no writes. Nodes
    /// cannot write heartbeats during that time, and must not be considered unhealthy as a result.
    pub fn reset_ages(&self, now: Instant) {
        let mut history = self.history.lock();
        history.last_call = Some(now);
        history.reset_ages(now);
    }

    /// Records that all revisions up to `revision` have been seen by `now`. Call it at least once a
    /// second.
    pub fn observe(&self, revision: Revision, now: Instant) {
        let mut history = self.history.lock();
        let previous_call = history.last_call.replace(now);
        let was_paused = previous_call.is_some_and(|at| now.duration_since(at) > MAX_GAP);
        if was_paused {
            history.reset_ages(now);
        }
        let observations = &mut history.observations;
        match observations.back_mut() {
            Some(newest) if newest.revision >= revision => return,
            Some(newest) if now.duration_since(newest.start) < RESOLUTION => {
                newest.revision = revision;
                newest.end = now;
            }
            Some(_) | None => observations.push_back(Observation {
                revision,
                start: now,
                end: now,
            }),
        }
        // Retain one observation that is older than `keep`, so that the revisions before it are
        // still reported as at least that old.
        while let Some(second_oldest) = observations.get(1)
            && now.duration_since(second_oldest.end) > self.keep
        {
            observations.pop_front();
        }
    }

    /// How long ago `revision` was first seen, or zero if it has not been seen yet. The result is
    /// never too large.
    pub fn age(&self, revision: Revision, now: Instant) -> Duration {
        let observations = &self.history.lock().observations;
        let index = observations.partition_point(|observation| observation.revision < revision);
        match observations.get(index) {
            Some(first_to_include) => now.duration_since(first_to_include.end),
            None => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_counts_from_the_first_observation_and_is_capped_near_keep() {
        let begun = Instant::now();
        let at = |tenths: u64| begun + Duration::from_millis(100 * tenths);
        let clock = RevisionClock::new(Duration::from_secs(40));
        assert_eq!(clock.age(Revision(1), begun), Duration::ZERO);
        // The store starts at revision 100, and gains a revision every tenth of a second.
        for tenth in 0..1000 {
            clock.observe(Revision(100 + tenth), at(tenth));
        }
        // An old revision adds no observation.
        clock.observe(Revision(100), at(1000));
        for (revision, min_seconds, max_seconds) in [
            // These two are 100 s old, but ages are measured only up to about 40 s.
            (1, 40, 42),
            (100, 40, 42),
            // These two were seen 20 s and 0.1 s ago.
            (900, 19, 20),
            (1099, 0, 1),
        ] {
            let age = clock.age(Revision(revision), at(1000)).as_secs_f32();
            assert!(
                (min_seconds as f32..=max_seconds as f32).contains(&age),
                "{revision}: {age}"
            );
        }
        assert!(clock.history.lock().observations.len() <= 43);
    }

    #[test]
    fn ages_are_reset_while_writes_are_impossible_and_after_a_pause() {
        let begun = Instant::now();
        let at = |second| begun + Duration::from_secs(second);
        let clock = RevisionClock::new(Duration::from_secs(40));
        let age = |second| clock.age(Revision(1), at(second)).as_secs();
        for second in 0..=30 {
            clock.observe(Revision(1 + second / 10), at(second));
        }
        assert_eq!(age(30), 30);
        clock.reset_ages(at(31));
        assert_eq!(age(33), 2);
        clock.observe(Revision(4), at(35));
        assert_eq!(age(35), 4);
        // The server was paused from second 35 to second 95.
        clock.observe(Revision(4), at(95));
        assert_eq!(age(96), 1);
    }
}
