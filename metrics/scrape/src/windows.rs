//! The samples that a node keeps of its pods' metrics.
//!
//! Each *page* (one metrics endpoint) has a *window*: its scrape times, as far back as the rules'
//! longest range, and one value per time for each of its series.
//!
//! ```text
//! times          0 s   15 s      30 s
//! hits_total     10    25        40
//! queue_length   3     MISSING   1
//! ```
//!
//! Times are milliseconds on a clock of the caller's choice. Memory is bounded: a page that does
//! not fit is rejected as a whole.

mod answer;
mod quota;

use std::collections::hash_map::RandomState;
use std::collections::{HashMap, VecDeque};

use crate::wire::Family;
use crate::{MetricType, Samples, Series};
pub use quota::QuotaError;

/// Marks a scrape in which a series was absent. It is Prometheus' staleness marker, a NaN that no
/// calculation produces.
pub const MISSING: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

pub fn is_missing(value: f64) -> bool {
    value.to_bits() == MISSING.to_bits()
}

/// The most Services that are recorded for one pod, since each multiplies its series in queries.
const MAX_SERVICES: usize = 100;
/// The shortest window. It also applies until a server has sent its rules' longest range.
const KEEP_MS: u64 = 150_000;
/// The longest window.
const MAX_KEEP_MS: u64 = 630_000;

/// Identifies a page and the pod that it belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// The page's unique key. A pod may have several pages.
    pub key: String,
    pub namespace: String,
    pub pod: String,
    /// The Services that select the pod, sorted.
    pub services: Vec<String>,
}

#[derive(Debug, Default)]
struct Window {
    of: Recorded,
    times: VecDeque<u64>,
    series: HashMap<Series, History>,
    /// What the window counts toward the limits of [`quota`].
    cost: usize,
    /// The page is no longer scraped. Its samples still count in rates.
    ended: bool,
}

#[derive(Debug)]
struct History {
    /// The type in the last scrape that had the series.
    metric_type: MetricType,
    /// One value for each of the window's `times`.
    values: VecDeque<f64>,
}

#[derive(Debug)]
pub struct Windows {
    node: String,
    pods: HashMap<String, Window>,
    keep_ms: u64,
    /// Incremented whenever the list of families may have changed.
    generation: u64,
    families: Families,
}

/// The cached list of families. `known` is its version.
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

    /// Adds the samples of one scrape at `now`.
    ///
    /// # Errors
    /// The pod or its namespace would exceed its quota of series.
    pub fn record(
        &mut self,
        mut of: Recorded,
        now: u64,
        mut page: Samples,
    ) -> Result<(), QuotaError> {
        of.services.truncate(MAX_SERVICES);
        let room = self.make_room(&of, &page)?;
        let window = self.pods.entry(of.key.clone()).or_default();
        let old = window
            .times
            .iter()
            .take_while(|time| **time + self.keep_ms < now);
        let old = old.count();
        window.times.drain(..old);
        let before = window.series.len();
        let mut changed = window.of != of;
        window.series.retain(|series, history| {
            let sample = page.remove(series);
            if let Some(sample) = sample {
                changed |= history.metric_type != sample.metric_type;
                history.metric_type = sample.metric_type;
            }
            let values = &mut history.values;
            values.drain(..old);
            values.push_back(sample.map_or(MISSING, |sample| sample.value));
            sample.is_some()
                || (room == quota::Capacity::All && !values.iter().copied().all(is_missing))
        });
        changed |= before != window.series.len() || !page.is_empty();
        for (series, sample) in page {
            let mut values = VecDeque::from(vec![MISSING; window.times.len()]);
            values.push_back(sample.value);
            let history = History {
                metric_type: sample.metric_type,
                values,
            };
            window.series.insert(series, history);
        }
        window.times.push_back(now);
        window.cost = quota::cost(&of, window.series.keys());
        window.ended = false;
        window.of = of;
        self.generation += u64::from(changed);
        Ok(())
    }

    /// Marks the pages for which `is_target` is false as ended, and drops those whose samples have
    /// all left the window.
    pub fn retain(&mut self, is_target: impl Fn(&str) -> bool, now: u64) {
        let before = self.pods.len();
        self.pods.retain(|key, window| {
            window.ended = !is_target(key);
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
