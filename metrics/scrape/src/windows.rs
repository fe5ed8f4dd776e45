//! Stores the recent samples that a node has scraped from its pods. The leader requests them to
//! serve the custom metrics API.
//!
//! A *page* is one metrics endpoint of a pod. Each page has a *window*: the times of its recent
//! scrapes, and for each of its series one value per time. A window reaches back as far as the
//! longest range in the queries of the custom metrics rules, such as `[5m]`.
//!
//! ```text
//! times          0 s   15 s      30 s
//! hits_total     10    25        40
//! queue_length   3     MISSING   1
//! ```
//!
//! Times are milliseconds on a clock of the caller's choice. Memory is bounded: a scrape that would
//! exceed the quota of series is rejected as a whole.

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

/// The maximum number of Services that are recorded for one pod. A query by Service copies each of
/// the pod's series once for each Service.
const MAX_SERVICES: usize = 100;
/// The minimum length of a window. This length is also used until the leader has sent the longest
/// range of its rules.
const MIN_KEEP_MS: u64 = 150_000;
/// The maximum length of a window.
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
    source: Recorded,
    times: VecDeque<u64>,
    series: HashMap<Series, History>,
    /// The amount that this window counts toward the limits of [`quota`].
    cost: usize,
    /// Whether the page is no longer scraped. Its samples still count in rates.
    ended: bool,
}

/// The samples of one series in a window.
#[derive(Debug)]
struct History {
    /// The type in the last scrape that had the series.
    metric_type: MetricType,
    /// One value for each of the window's `times`.
    values: VecDeque<f64>,
}

/// The windows of all pages on one node.
#[derive(Debug)]
pub struct Windows {
    node: String,
    /// The windows, by [`Recorded::key`].
    by_key: HashMap<String, Window>,
    /// The current length of each window.
    keep_ms: u64,
    /// A counter that is incremented whenever the list in `families` may be out of date.
    change_count: u64,
    families: Families,
}

/// The cached list of families that is sent to the leader. A *family* is the series of one
/// namespace that have the same name and the same label names.
#[derive(Debug, Default)]
struct Families {
    /// A hash that identifies the version of `list`.
    version: u64,
    list: Vec<Family>,
    hasher: RandomState,
}

impl Windows {
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            by_key: HashMap::new(),
            keep_ms: MIN_KEEP_MS,
            change_count: 0,
            families: Families::default(),
        }
    }

    /// Adds the samples of one scrape at `now`.
    ///
    /// # Errors
    /// The pod or its namespace would exceed its quota of series.
    pub fn record(
        &mut self,
        mut source: Recorded,
        now: u64,
        mut samples: Samples,
    ) -> Result<(), QuotaError> {
        source.services.truncate(MAX_SERVICES);
        let quota_fit = self.make_room(&source, &samples)?;
        let window = self.by_key.entry(source.key.clone()).or_default();
        let expired = window
            .times
            .iter()
            .take_while(|time| **time + self.keep_ms < now);
        let expired = expired.count();
        window.times.drain(..expired);
        let before = window.series.len();
        let mut changed = window.source != source;
        window.series.retain(|series, history| {
            let sample = samples.remove(series);
            if let Some(sample) = sample {
                changed |= history.metric_type != sample.metric_type;
                history.metric_type = sample.metric_type;
            }
            let values = &mut history.values;
            values.drain(..expired);
            values.push_back(sample.map_or(MISSING, |sample| sample.value));
            // A series that this scrape lacks is kept while it has older values, if the quota has
            // room for these vanished series too.
            sample.is_some()
                || (quota_fit == quota::QuotaFit::WithVanishedSeries
                    && !values.iter().copied().all(is_missing))
        });
        changed |= before != window.series.len() || !samples.is_empty();
        for (series, sample) in samples {
            let mut values = VecDeque::from(vec![MISSING; window.times.len()]);
            values.push_back(sample.value);
            let history = History {
                metric_type: sample.metric_type,
                values,
            };
            window.series.insert(series, history);
        }
        window.times.push_back(now);
        window.cost = quota::cost(&source, window.series.keys());
        window.ended = false;
        window.source = source;
        self.change_count += u64::from(changed);
        Ok(())
    }

    /// Marks the pages for which `is_target` is false as ended, and drops every page whose samples
    /// are all too old for the window.
    pub fn retain(&mut self, is_target: impl Fn(&str) -> bool, now: u64) {
        let before = self.by_key.len();
        self.by_key.retain(|key, window| {
            window.ended = !is_target(key);
            window
                .times
                .back()
                .is_some_and(|newest| newest + self.keep_ms >= now)
        });
        self.change_count += u64::from(before != self.by_key.len());
    }
}

#[cfg(test)]
mod tests;
