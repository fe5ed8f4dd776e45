//! Decides when the database is defragmented. A defragmentation copies the live rows (keys and
//! values) into a new file. This module reads no clock: it measures time as a number of *checks*,
//! which are the periodic calls of [`Policy::check`].

use super::defragment::HEADROOM;
use crate::disk::disk_space::RESERVE;

/// The lower and upper bound of the expected size of a defragmented database, in percent of the
/// bytes of its rows.
const SIZE_PERCENT_RANGE: (u64, u64) = (200, 400);
/// Under heavy writes, the tolerated unused space (`min_waste`) is multiplied by this factor,
/// because the writes would soon use that space again.
const BUSY_WASTE_FACTOR: u64 = 32;
/// The pause after a defragmentation is `PAUSE_FACTOR` times as long as the defragmentation
/// took, but at least `MIN_PAUSE_CHECKS` checks.
const MIN_PAUSE_CHECKS: u64 = 6;
const PAUSE_FACTOR: u64 = 10;
/// The longest pause, in checks, which is a day at the default interval. The pause doubles with
/// each failure.
const MAX_PAUSE_CHECKS: u64 = 17_280;

/// The sizes that a check observes, in bytes.
#[derive(Clone, Copy)]
pub struct Observed {
    /// The length of the database's file.
    pub file: u64,
    /// The live rows in the file.
    pub live: u64,
    /// The free space of the file system.
    pub free: u64,
    /// Whether little was written since the last check.
    pub is_quiet: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Wait,
    Start,
    /// A defragmentation is due, but needs this many free bytes.
    NoSpace(u64),
}

#[derive(Default)]
pub struct Policy {
    /// The size of the file after the last defragmentation, in percent of the bytes of its rows.
    size_percent: u64,
    /// Whether the previous check found a defragmentation due.
    was_due: bool,
    /// The number of checks that are still to be skipped.
    checks_to_skip: u64,
    /// The number of checks since the current defragmentation began.
    checks_running: u64,
    /// The pause after the last failure, in checks.
    backoff: u64,
    pub completions: u64,
}

impl Policy {
    /// A defragmentation is due if the file is larger than 1.5 times its expected size afterwards,
    /// plus the tolerated waste. For a quiet database with 100 MiB of rows and a `min_waste` of
    /// 16 MiB:
    ///
    /// ```text
    /// expected size:       200% of 100                                   = 200 MiB
    /// due above:           200 + 200/2 + 16                              = 316 MiB
    /// free space needed:   200 + 200/4 + 32 (RESERVE) + 64 (HEADROOM)    = 346 MiB
    /// ```
    pub fn check(&mut self, seen: Observed, min_waste: u64) -> Decision {
        if self.checks_to_skip > 0 {
            self.checks_to_skip -= 1;
            return Decision::Wait;
        }
        let (min_percent, max_percent) = SIZE_PERCENT_RANGE;
        let expected = seen.live * self.size_percent.clamp(min_percent, max_percent) / 100;
        let tolerated = min_waste * if seen.is_quiet { 1 } else { BUSY_WASTE_FACTOR };
        let is_due = seen.file > expected + expected / 2 + tolerated;
        // A defragmentation must be due in two checks in a row. Deletions reach the database with a
        // delay, and waiting for a second check gives them time to arrive.
        let was_due = std::mem::replace(&mut self.was_due, is_due);
        let is_due_twice = was_due && is_due;
        if !is_due_twice {
            return Decision::Wait;
        }
        // The copy needs room for its rows and its preallocated `RESERVE`, and must leave
        // `HEADROOM` bytes free.
        let needed = expected + expected / 4 + RESERVE + HEADROOM;
        if seen.free < needed {
            self.failed();
            return Decision::NoSpace(needed);
        }
        (self.was_due, self.checks_running) = (false, 0);
        Decision::Start
    }

    /// Counts a check that happens during a defragmentation.
    pub fn still_running(&mut self) {
        self.checks_running += 1;
    }

    /// Records a finished defragmentation, in which `rows` bytes became a file of `file` bytes.
    pub fn completed(&mut self, file: u64, rows: u64) {
        self.size_percent = file * 100 / rows.max(1);
        self.checks_to_skip = MIN_PAUSE_CHECKS.max(self.checks_running * PAUSE_FACTOR);
        self.backoff = 0;
        self.completions += 1;
    }

    pub fn failed(&mut self) {
        self.backoff = (self.backoff * 2).clamp(MIN_PAUSE_CHECKS, MAX_PAUSE_CHECKS);
        self.checks_to_skip = self.backoff;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The first decision other than `Wait`, and the number of checks before it. `sizes` are the
    /// file, its live rows and the free space, in MiB.
    fn next(policy: &mut Policy, sizes: [u64; 3], is_quiet: bool) -> Option<(usize, Decision)> {
        let [file, live, free] = sizes.map(|size| size * MIB);
        let seen = Observed {
            file,
            live,
            free,
            is_quiet,
        };
        let decisions = (0..1000).map(|_| policy.check(seen, 16 * MIB));
        decisions
            .enumerate()
            .find(|(_, decision)| *decision != Decision::Wait)
    }

    #[test]
    fn the_decision_depends_on_unused_space_write_load_and_free_space() {
        // Each row has the MiB of [file, live rows, free space], whether the database is quiet, and
        // the expected result of `next`.
        let start = Some((1, Decision::Start));
        for (sizes, is_quiet, expected) in [
            // With 1 MiB of rows, a quiet database is due above 19 MiB.
            ([19, 1, 9000], true, None),
            ([20, 1, 9000], true, start),
            ([3000, 1000, 9000], true, None),
            ([3100, 1000, 9000], true, start),
            // A busy one is due only above 515 MiB.
            ([500, 1, 9000], false, None),
            ([600, 1, 9000], false, start),
            // A copy of 100 MiB of rows needs 346 MiB of free space.
            ([900, 100, 346], true, start),
            (
                [900, 100, 345],
                true,
                Some((1, Decision::NoSpace(346 * MIB))),
            ),
        ] {
            let decision = next(&mut Policy::default(), sizes, is_quiet);
            assert_eq!(decision, expected, "{sizes:?} {is_quiet}");
        }
    }

    #[test]
    fn a_copy_that_gained_nothing_is_not_repeated() {
        let mut policy = Policy::default();
        policy.completed(350 * MIB, 100 * MIB);
        assert_eq!(next(&mut policy, [350, 100, 9000], true), None);
        assert!(next(&mut policy, [350, 10, 9000], true).is_some());
    }

    #[test]
    fn long_copies_and_failures_lengthen_the_pause() {
        let mut policy = Policy::default();
        let checks = |policy: &mut Policy| next(policy, [900, 1, 9000], true).unwrap().0;
        (0..5).for_each(|_| policy.still_running());
        policy.completed(MIB, MIB);
        // A copy that took 5 checks causes a pause of 50. One more check only finds the next copy
        // due. Failures cause pauses of 6, 12 and 24 checks.
        assert_eq!(checks(&mut policy), 51);
        for expected in [7, 13, 25] {
            policy.failed();
            assert_eq!(checks(&mut policy), expected);
        }
        policy.completed(MIB, MIB);
        assert_eq!(checks(&mut policy), 7);
    }
}
