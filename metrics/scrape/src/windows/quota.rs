//! Limits the number of series that a node keeps for one pod, and for all its pods.
//!
//! A *page* is one metrics endpoint of a pod, and its *window* holds its recent samples. The *cost*
//! of a page is what it counts toward the limits, measured in series. A page is *ended* if it is no
//! longer scraped. `Windows` holds the windows of all pages on the node, and a `Recorded`
//! identifies one page.
//!
//! A namespace may use all of the node's free quota. When the node is full, a namespace that uses
//! less of the quota evicts pages of the namespace that uses the most. Each namespace can therefore
//! always get an equal share.

use std::collections::BTreeMap;

use super::{Recorded, Windows};
use crate::{Samples, Series};

pub(super) const MAX_PER_NODE: usize = 100_000;
/// The limit for one pod, across all its pages. It includes series that have vanished but are still
/// in a window.
pub(super) const MAX_PER_POD: usize = 50_000;
/// A series costs 1, plus 1 for each multiple of this many bytes in its name and labels.
const BYTES_PER_COST: usize = 512;
/// The fixed cost of a page, which also bounds the number of pages.
const PAGE_COST: usize = 50;

/// The quota that a page would exceed.
#[derive(Debug, thiserror::Error)]
pub enum QuotaError {
    #[error(
        "the pod has more than {MAX_PER_POD} series (a series counts once more for every {BYTES_PER_COST} bytes)"
    )]
    Pod,
    #[error(
        "the namespace has used up its share of this node's {MAX_PER_NODE} series (a series counts once more for every {BYTES_PER_COST} bytes)"
    )]
    Namespace,
}

/// How much of a scrape fits into the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaFit {
    /// The new scrape fits, together with the series that only the page's earlier scrapes had.
    WithVanishedSeries,
    /// Only the series of the new scrape fit, so the page's vanished series must be dropped.
    NewScrapeOnly,
}

/// The cost of a page with these series. Each Service that selects the pod adds 1.
pub(super) fn cost<'a>(source: &Recorded, series: impl Iterator<Item = &'a Series>) -> usize {
    PAGE_COST
        + source.services.len()
        + series
            .map(|series| 1 + series.size() / BYTES_PER_COST)
            .sum::<usize>()
}

impl Windows {
    /// Makes room for a new scrape of the page `source`, by evicting pages of namespaces that use
    /// more of the quota. Nothing is evicted unless the scrape then fits.
    pub(super) fn make_room(
        &mut self,
        source: &Recorded,
        scrape: &Samples,
    ) -> Result<QuotaFit, QuotaError> {
        let earlier = self
            .by_key
            .get(&source.key)
            .into_iter()
            .flat_map(|window| window.series.keys());
        let vanished = earlier.filter(|series| !scrape.contains_key(series));
        let (quota_fit, victims) =
            match self.victims(source, cost(source, scrape.keys().chain(vanished))) {
                Ok(victims) => (QuotaFit::WithVanishedSeries, victims),
                Err(_) => (
                    QuotaFit::NewScrapeOnly,
                    self.victims(source, cost(source, scrape.keys()))?,
                ),
            };
        for key in victims {
            self.by_key.remove(&key);
            // This invalidates the cached list of metric families.
            self.change_count += 1;
        }
        Ok(quota_fit)
    }

    /// Returns the keys of the pages to evict, so that the page `source` fits with the given cost.
    fn victims(&self, source: &Recorded, cost: usize) -> Result<Vec<String>, QuotaError> {
        let mut others: Vec<_> = self
            .by_key
            .values()
            .filter(|window| window.source.key != source.key)
            .collect();
        let (mut pod_cost, mut used) = (cost, BTreeMap::from([(&*source.namespace, cost)]));
        for window in &others {
            *used.entry(&window.source.namespace).or_default() += window.cost;
            if !window.ended
                && (&window.source.namespace, &window.source.pod)
                    == (&source.namespace, &source.pod)
            {
                pod_cost += window.cost;
            }
        }

        if pod_cost > MAX_PER_POD {
            return Err(QuotaError::Pod);
        }
        let mut victims = Vec::new();
        while used.values().sum::<usize>() > MAX_PER_NODE {
            let own_cost = used[&*source.namespace];
            // A namespace may also evict its own ended pages in favour of a page that is still
            // scraped.
            let evictable = others.iter().enumerate().filter(|(_, window)| {
                used[&*window.source.namespace] > own_cost
                    || (window.ended && window.source.namespace == source.namespace)
            });
            let largest = evictable.max_by_key(|(_, window)| {
                (
                    used[&*window.source.namespace],
                    window.ended,
                    window.cost,
                    &window.source.key,
                )
            });
            let Some((index, _)) = largest else {
                return Err(QuotaError::Namespace);
            };
            let victim = others.swap_remove(index);
            *used.entry(&victim.source.namespace).or_default() -= victim.cost;
            victims.push(victim.source.key.clone());
        }
        Ok(victims)
    }
}
