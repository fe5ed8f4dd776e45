//! What a node remembers of its pods' pages: for each series its last values, as far back as the cluster's rules look.
//!
//! Time is whatever clock the caller counts milliseconds on. Pure, and bounded: a page that does not fit is refused whole.

mod answer;
mod quota;

use std::collections::hash_map::RandomState;
use std::collections::{HashMap, VecDeque};

use crate::Series;
use crate::wire::Family;

/// Where a page did not have a series that others have: a NaN that no calculation makes, Prometheus' mark for the same.
pub const MISSING: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

pub fn is_missing(value: f64) -> bool {
    value.to_bits() == MISSING.to_bits()
}

/// Services of one pod whose names become labels; each multiplies its series in queries.
const MOST_SERVICES: usize = 100;
/// Before a server has said how far its rules look.
const KEEP_MS: u64 = 150_000;
/// Farther than this no window reaches.
const MOST_KEEP_MS: u64 = 630_000;

/// Whose page it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// Identifies the page; a pod may have several.
    pub key: String,
    pub namespace: String,
    pub pod: String,
    /// The Services that choose the pod, sorted.
    pub services: Vec<String>,
}

#[derive(Debug, Default)]
struct Window {
    of: Recorded,
    times: VecDeque<u64>,
    /// One value for each time.
    series: HashMap<Series, VecDeque<f64>>,
    /// What it counts towards the limits of [`quota`].
    cost: usize,
    /// The page is not scraped any more. Its samples still count in rates.
    ended: bool,
}

#[derive(Debug)]
pub struct Windows {
    node: String,
    pods: HashMap<String, Window>,
    keep_ms: u64,
    /// Changes whenever the list of families may have.
    generation: u64,
    families: Families,
}

/// The list of families as it was last made.
#[derive(Debug, Default)]
struct Families {
    known: u64,
    list: Vec<Family>,
    hasher: RandomState,
}

impl Windows {
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            pods: HashMap::new(),
            keep_ms: KEEP_MS,
            generation: 0,
            families: Families::default(),
        }
    }

    /// Adds what a pod's page said at `now`.
    ///
    /// # Errors
    /// When the pod or its namespace would keep more series than it may.
    pub fn record(
        &mut self,
        mut of: Recorded,
        now: u64,
        mut page: HashMap<Series, f64>,
    ) -> Result<(), String> {
        of.services.truncate(MOST_SERVICES);
        let room = self.make_room(&of, &page)?;
        let window = self.pods.entry(of.key.clone()).or_default();
        let old = window
            .times
            .iter()
            .take_while(|time| **time + self.keep_ms < now);
        let old = old.count();
        window.times.drain(..old);
        let before = window.series.len();
        window.series.retain(|series, values| {
            values.drain(..old);
            values.push_back(page.remove(series).unwrap_or(MISSING));
            !values.iter().copied().all(is_missing)
        });
        if room == quota::Capacity::PageOnly {
            let is_current =
                |values: &VecDeque<f64>| values.back().is_some_and(|last| !is_missing(*last));
            window.series.retain(|_, values| is_current(values));
        }
        let changed = before != window.series.len() || !page.is_empty() || window.of != of;
        for (series, value) in page {
            let mut values = VecDeque::from(vec![MISSING; window.times.len()]);
            values.push_back(value);
            window.series.insert(series, values);
        }
        window.times.push_back(now);
        window.cost = quota::cost(&of, window.series.keys());
        window.ended = false;
        window.of = of;
        self.generation += u64::from(changed);
        Ok(())
    }

    /// Marks the pages that are gone, and forgets those whose samples have all left the window.
    pub fn retain(&mut self, lives: impl Fn(&str) -> bool, now: u64) {
        let before = self.pods.len();
        self.pods.retain(|key, window| {
            window.ended = !lives(key);
            window
                .times
                .back()
                .is_some_and(|newest| newest + self.keep_ms >= now)
        });
        self.generation += u64::from(before != self.pods.len());
    }
}

#[cfg(test)]
mod tests;
