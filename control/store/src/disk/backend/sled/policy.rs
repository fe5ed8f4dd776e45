//! Decides when the database is defragmented. Pure: time is counted in checks.

use super::defragment::HEADROOM;
use crate::disk::disk_space::RUNWAY;

/// A new database has this many bytes for each byte of rows, in percent: at least, and at most.
const OVERHEAD: (u64, u64) = (200, 400);
/// Heavy writes would soon use the free space again, so then this many times `min_waste` is tolerated.
const BUSY_WASTE: u64 = 32;
/// Checks after a defragmentation: at least so many, and ten for each that it took.
const PAUSE: u64 = 6;
const PAUSE_PER_CHECK: u64 = 10;
/// The pause doubles with each failure, up to a day by default.
const LONGEST_PAUSE: u64 = 17_280;

/// What a check finds, in bytes.
#[derive(Clone, Copy)]
pub struct Observed {
    pub file: u64,
    /// Of the rows in it.
    pub live: u64,
    /// On the file system.
    pub free: u64,
    pub is_quiet: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Wait,
    Start,
    /// It is due, and needs so many free bytes.
    NoSpace(u64),
}

#[derive(Default)]
pub struct Policy {
    /// That of the last copy, in percent.
    overhead: u64,
    was_due: bool,
    pause: u64,
    running: u64,
    backoff: u64,
    pub completions: u64,
}

impl Policy {
    pub fn check(&mut self, seen: Observed, min_waste: u64) -> Decision {
        if self.pause > 0 {
            self.pause -= 1;
            return Decision::Wait;
        }
        let expected = seen.live * self.overhead.clamp(OVERHEAD.0, OVERHEAD.1) / 100;
        let tolerated = min_waste * if seen.is_quiet { 1 } else { BUSY_WASTE };
        let is_due = seen.file > expected + expected / 2 + tolerated;
        // Due twice, so that write-behind has caught up with the deletions.
        if !std::mem::replace(&mut self.was_due, is_due) || !is_due {
            return Decision::Wait;
        }
        let needed = expected + expected / 4 + RUNWAY + HEADROOM;
        if seen.free < needed {
            self.failed();
            return Decision::NoSpace(needed);
        }
        (self.was_due, self.running) = (false, 0);
        Decision::Start
    }

    /// A check during a defragmentation.
    pub fn still_running(&mut self) {
        self.running += 1;
    }

    /// `rows` bytes took `file` bytes in the new database.
    pub fn completed(&mut self, file: u64, rows: u64) {
        self.overhead = file * 100 / rows.max(1);
        self.pause = PAUSE.max(self.running * PAUSE_PER_CHECK);
        self.backoff = 0;
        self.completions += 1;
    }

    pub fn failed(&mut self) {
        self.backoff = (self.backoff * 2).clamp(PAUSE, LONGEST_PAUSE);
        self.pause = self.backoff;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The first decision other than `Wait`, and the checks before it. Sizes are in MiB.
    fn next(policy: &mut Policy, sizes: [u64; 3], is_quiet: bool) -> Option<(usize, Decision)> {
        let [file, live, free] = sizes.map(|size| size * MIB);
        let seen = Observed {
            file,
            live,
            free,
            is_quiet,
        };
        let decisions = (0..1000).map(|_| policy.check(seen, 16 * MIB));
        decisions.enumerate().find(|(_, it)| *it != Decision::Wait)
    }

    #[test]
    fn waste_load_and_free_space_decide() {
        let start = Some((1, Decision::Start));
        for (sizes, is_quiet, expected) in [
            ([19, 1, 9000], true, None),
            ([20, 1, 9000], true, start),
            ([3000, 1000, 9000], true, None),
            ([3100, 1000, 9000], true, start),
            ([500, 1, 9000], false, None),
            ([600, 1, 9000], false, start),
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
        assert_eq!(checks(&mut policy), 51);
        for expected in [7, 13, 25] {
            policy.failed();
            assert_eq!(checks(&mut policy), expected);
        }
        policy.completed(MIB, MIB);
        assert_eq!(checks(&mut policy), 7);
    }
}
