//! Decides which backups of a volume are kept. It counts backups instead of limiting their age, so
//! that old backups do not expire while new backups keep failing.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// The number of newest backups that are kept.
    pub last: usize,
    /// The newest backup of each UTC day is kept too, for this many days that have a backup.
    pub daily: usize,
}

impl Retention {
    /// Whether each backup is kept. `times` begins with the newest.
    pub fn keeps(self, times: impl Iterator<Item = Timestamp>) -> impl Iterator<Item = bool> {
        let mut days = BTreeSet::new();
        times.enumerate().map(move |(index, time)| {
            let is_daily =
                days.len() < self.daily && days.insert(time.as_second().div_euclid(86_400));
            is_daily || index < self.last
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_and_the_daily_backups_are_kept() {
        let times =
            [99, 98, 97, 30, 25, 1].map(|hour| Timestamp::from_second(hour * 3600).unwrap());
        // The first three backups are from day 4, the next two from day 1, and the last from day 0.
        // `expected` has a letter for each: `k` if it is kept, and `.` if not.
        for (last, daily, expected) in [
            (1, 0, "k....."),
            (2, 2, "kk.k.."),
            (1, 9, "k..k.k"),
            (9, 0, "kkkkkk"),
        ] {
            let kept = Retention { last, daily }.keeps(times.into_iter());
            assert_eq!(
                String::from_iter(kept.map(|keep| if keep { 'k' } else { '.' })),
                expected
            );
        }
    }
}
