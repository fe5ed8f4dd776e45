//! Sets of completion indexes, stored as intervals and written as `0,3-5,9` in a Job's status. A set stays small if its
//! indexes complete in order.

use std::collections::BTreeSet;
use std::fmt;

/// The first and last index of each interval, sorted. Intervals neither overlap nor are adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(Vec<(i32, i32)>);

impl Indexes {
    /// Parses a list of intervals. Invalid parts, and indexes from `completions` upwards, are ignored.
    pub fn parse(text: &str, completions: i32) -> Self {
        let interval = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last): (i32, i32) = (first.parse().ok()?, last.parse().ok()?);
            let last = last.min(completions - 1);
            (0 <= first && first <= last).then_some((first, last))
        };
        Self::from_intervals(text.split(',').filter_map(interval).collect())
    }

    /// Sorts the intervals, and merges those that overlap or are adjacent.
    fn from_intervals(mut intervals: Vec<(i32, i32)>) -> Self {
        intervals.sort_unstable();
        let mut joined: Vec<(i32, i32)> = Vec::with_capacity(intervals.len());
        for (first, last) in intervals {
            match joined.last_mut() {
                Some(before) if first <= before.1.saturating_add(1) => {
                    before.1 = before.1.max(last);
                }
                _ => joined.push((first, last)),
            }
        }
        Indexes(joined)
    }

    /// The union of both sets.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::from_intervals(self.0.iter().chain(&other.0).copied().collect())
    }

    pub fn count(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, index: i32) -> bool {
        let after = self.0.partition_point(|(_, last)| *last < index);
        self.0.get(after).is_some_and(|(first, _)| *first <= index)
    }

    /// The number of indexes that are in both sets.
    pub fn count_common(&self, other: &Self) -> i32 {
        let only_in_self = self.union(other).count() - other.count();
        self.count() - only_in_self
    }

    /// The indexes below `completions` that are not in the set, lowest first.
    pub fn missing(&self, completions: i32) -> impl Iterator<Item = i32> {
        // A gap starts at 0 or after an interval, and ends at the next interval or `completions`.
        let after_intervals = self.0.iter().map(|(_, last)| last.saturating_add(1));
        let interval_starts = self.0.iter().map(|(first, _)| *first);
        let gap_starts = std::iter::once(0).chain(after_intervals);
        let gap_ends = interval_starts.chain(std::iter::once(completions));
        let gaps = gap_starts.zip(gap_ends);
        gaps.flat_map(move |(start, end)| start..end.min(completions))
    }
}

impl FromIterator<i32> for Indexes {
    fn from_iter<I: IntoIterator<Item = i32>>(indexes: I) -> Self {
        let indexes: BTreeSet<i32> = indexes.into_iter().collect();
        Self::from_intervals(indexes.into_iter().map(|index| (index, index)).collect())
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_formatted_as_in_kubernetes() {
        let set: Indexes = [9, 1, 2, 4, 5, 6].into_iter().collect();
        assert_eq!(set.to_string(), "1,2,4-6,9");
        assert_eq!(Indexes::parse("1,2,4-6,9", 10), set);
        assert_eq!(Indexes::parse("1,2,4-6,9", 6).to_string(), "1,2,4,5");
        assert_eq!(Indexes::parse("x,-3,7-5,1", 10).to_string(), "1");
        assert_eq!(
            (set.count(), set.contains(5), set.contains(3)),
            (6, true, false)
        );
        assert_eq!(set.missing(12).collect::<Vec<_>>(), [0, 3, 7, 8, 10, 11]);
        assert_eq!(set.missing(3).collect::<Vec<_>>(), [0]);
        assert_eq!(Indexes::default().missing(2).collect::<Vec<_>>(), [0, 1]);
        let other = Indexes::parse("3,5-9", 10);
        assert_eq!(
            (
                set.union(&other).to_string().as_str(),
                set.count_common(&other)
            ),
            ("1-9", 3)
        );
    }
}
