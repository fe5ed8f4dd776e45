//! Evaluates a PromQL query over the series that the leader has gathered from the nodes. `Gathered`
//! stores those series by node, name and namespace. Times are milliseconds.
//!
//! Each query has a memory budget. A query that uses the label `service` copies each series once
//! for each Service that selects its pod, so it can need far more memory than the stored series do.

use std::cell::Cell;

use caravel_scrape::{NAME, Selector};

use super::{Gathered, STALE_MS, StoredSeries};
use crate::promql::{Labels, Lookup, Query, SelectedSeries, Value, evaluate};

/// The memory budget of one query, in bytes.
const MAX_QUERY_BYTES: usize = 128 << 20;
/// The bytes that are charged for comparing one series with up to four matchers. The comparison
/// allocates nothing, but the charge also bounds the time that a query takes.
const MATCH_COST_BYTES: usize = 32;
/// The overhead in bytes of a selected series and of each of its labels, apart from their text.
const SERIES_OVERHEAD: usize = 512;
const LABEL_OVERHEAD: usize = 64;

impl Gathered {
    /// Evaluates the query at `now`. Returns `None` if the query exceeds its memory budget.
    pub fn evaluate(&self, query: &Query, now: u64) -> Option<Value> {
        let evaluation = Evaluation {
            gathered: self,
            now,
            spent: Cell::new(0),
        };
        let value = evaluate(query, &evaluation);
        let is_within_budget = evaluation.spent.get() <= MAX_QUERY_BYTES;
        is_within_budget.then_some(value)
    }
}

struct Evaluation<'a> {
    gathered: &'a Gathered,
    now: u64,
    spent: Cell<usize>,
}

impl Evaluation<'_> {
    /// Charges `bytes` to the budget, and returns whether the query is still within it.
    fn spend(&self, bytes: usize) -> bool {
        self.spent.set(self.spent.get() + bytes);
        self.spent.get() <= MAX_QUERY_BYTES
    }

    /// Returns the series that have the selector's metric name. If the selector requires a
    /// namespace, only that namespace's series are returned.
    fn candidates(&self, selector: &Selector) -> Vec<&Vec<StoredSeries>> {
        let name = selector.exactly(NAME).unwrap_or_default();
        let nodes = self.gathered.nodes.values();
        let by_namespace = nodes.filter_map(|node| node.series.get(name));
        match selector.exactly("namespace") {
            Some(namespace) => by_namespace.filter_map(|all| all.get(namespace)).collect(),
            None => by_namespace.flat_map(|all| all.values()).collect(),
        }
    }
}

impl Lookup for Evaluation<'_> {
    /// Returns the matching series whose pod was scraped recently. With `by_service`, a series is
    /// returned once for each Service that selects its pod.
    fn find(&self, selector: &Selector, by_service: bool) -> Vec<SelectedSeries<'_>> {
        let fresh = self
            .candidates(selector)
            .into_iter()
            .flatten()
            .filter(|stored| {
                let newest = stored.pod.times.last();
                newest.is_some_and(|time| time + STALE_MS >= self.now)
            });
        let mut found = Vec::new();
        for stored in fresh {
            // A series with its own `service` label belongs to that Service only.
            let by_service = by_service && stored.series.label("service").is_none();
            let services: Vec<Option<&str>> = if by_service && !stored.pod.services.is_empty() {
                stored
                    .pod
                    .services
                    .iter()
                    .map(|name| Some(&**name))
                    .collect()
            } else {
                vec![None]
            };
            for service in services {
                let matchers = selector.0.len();
                if !self.spend(MATCH_COST_BYTES * matchers.div_ceil(4)) {
                    return Vec::new();
                }
                if selector.matches(|label| stored.label(label, service).unwrap_or_default()) {
                    let (labels, times) = (stored.labels(service), &stored.pod.times);
                    self.spend(
                        SERIES_OVERHEAD
                            + LABEL_OVERHEAD * labels.len()
                            + stored.series.size()
                            + size_of::<u64>() * times.len(),
                    );
                    found.push(SelectedSeries {
                        labels,
                        ages_ms: times
                            .iter()
                            .map(|time| self.now.saturating_sub(*time))
                            .collect(),
                        values: &stored.values,
                    });
                }
            }
        }
        found
    }
}

impl StoredSeries {
    fn label<'a>(&'a self, label: &str, service: Option<&'a str>) -> Option<&'a str> {
        match label {
            NAME => Some(self.series.name()),
            "namespace" => Some(&self.pod.namespace),
            "node" => Some(&self.pod.node),
            "pod" => Some(self.pod.name.as_str()).filter(|name| !name.is_empty()),
            "service" => self.series.label(label).or(service),
            label => self.series.label(label),
        }
    }

    fn labels(&self, service: Option<&str>) -> Labels {
        let target = [NAME, "namespace", "node", "pod", "service"].into_iter();
        let target = target.filter_map(|label| Some((label, self.label(label, service)?)));
        let mut labels = Labels::new();
        // The labels that identify the pod come last, so they override the series' own labels of
        // the same names.
        labels.extend(
            self.series
                .labels()
                .chain(target)
                .map(|(label, value)| (label.to_owned(), value.to_owned())),
        );
        labels
    }
}
