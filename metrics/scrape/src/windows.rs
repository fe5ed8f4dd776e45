//! Stores the recent samples that a node has scraped from its pods. The leader requests them to
//! serve the custom metrics API.
//!
//! A *page* is one metrics endpoint of a pod. Its *window* is a table of its recent scrapes, which
//! reaches back as far as the longest query range in the custom metrics rules, such as `[5m]`:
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
use quota::QuotaFit;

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
pub struct PageIdentity {
    /// The page's unique key. A pod may have several pages.
    pub key: String,
    pub namespace: String,
    pub pod: String,
    /// The Services that select the pod, sorted.
    pub services: Vec<String>,
}

#[derive(Debug, Default)]
struct Window {
    source: PageIdentity,
    times: VecDeque<u64>,
    series: HashMap<Series, History>,
    /// The amount that this window counts toward the limits of [`quota`].
    cost: usize,
    /// Whether the page is no longer scraped. Its samples still count in rates.
    ended: bool,
}

impl Window {
    fn drop_expired_scrapes(&mut self, keep_ms: u64, now: u64) {
        let is_expired = |time: &&u64| **time + keep_ms < now;
        let expired_count = self.times.iter().take_while(is_expired).count();
        self.times.drain(..expired_count);
        for history in self.series.values_mut() {
            history.values.drain(..expired_count);
        }
    }

    /// Appends a value to each series in the window, and removes that series from `samples`.
    /// Returns whether the type of any series has changed.
    ///
    /// A series that `samples` lacks has *vanished*. It is kept only while it has older values, and
    /// only if the quota has room for it.
    fn append_to_known_series(&mut self, samples: &mut Samples, quota_fit: QuotaFit) -> bool {
        let mut has_type_changed = false;
        self.series.retain(|series, history| {
            let Some(sample) = samples.remove(series) else {
                history.values.push_back(MISSING);
                return quota_fit == QuotaFit::WithVanishedSeries
                    && !history.values.iter().copied().all(is_missing);
            };
            if history.metric_type != sample.metric_type {
                history.metric_type = sample.metric_type;
                has_type_changed = true;
            }
            history.values.push_back(sample.value);
            true
        });
        has_type_changed
    }

    /// Adds series that were missing from all scrapes in `times`.
    fn add_new_series(&mut self, samples: Samples) {
        for (series, sample) in samples {
            let mut values = VecDeque::from(vec![MISSING; self.times.len()]);
            values.push_back(sample.value);
            let history = History {
                metric_type: sample.metric_type,
                values,
            };
            self.series.insert(series, history);
        }
    }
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
    /// The windows, by [`PageIdentity::key`].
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

    /// Adds the samples of one scrape of the page `source` at `now`. In the table above, this drops
    /// the expired columns, appends one column, and adds a row for each new series.
    ///
    /// # Errors
    /// The pod or its namespace would exceed its quota of series.
    pub fn record(
        &mut self,
        mut source: PageIdentity,
        now: u64,
        mut samples: Samples,
    ) -> Result<(), QuotaError> {
        source.services.truncate(MAX_SERVICES);
        // This may evict the pages of namespaces that use more of the quota.
        let quota_fit = self.make_room(&source, &samples)?;
        let window = self.by_key.entry(source.key.clone()).or_default();
        let series_before = window.series.len();

        window.drop_expired_scrapes(self.keep_ms, now);
        let has_type_changed = window.append_to_known_series(&mut samples, quota_fit);
        // `samples` now holds only the new series.
        let are_families_outdated = has_type_changed
            || window.source != source
            || window.series.len() != series_before
            || !samples.is_empty();
        window.add_new_series(samples);
        window.times.push_back(now);

        window.cost = quota::cost(&source, window.series.keys());
        window.ended = false;
        window.source = source;
        if are_families_outdated {
            self.change_count += 1;
        }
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
        if self.by_key.len() != before {
            self.change_count += 1;
        }
    }
}

#[cfg(test)]
mod tests;
