//! Limits the number of series that a node keeps for one pod, and for all its pods.
//!
//! A *page* is one metrics endpoint of a pod, and its *window* holds its recent samples. A page's
//! [`cost`] is roughly its number of series.
//!
//! One namespace may use the node's whole quota while no other needs it. When the node is full, a
//! new scrape evicts pages of the namespace that uses the most, so each namespace can always get an
//! equal share. If the scrape belongs to that largest namespace itself, it fails.

use std::collections::BTreeMap;

use super::{PageIdentity, Windows};
use crate::{Samples, Series};

pub(super) const MAX_PER_NODE: usize = 100_000;
/// The limit for one pod, across all its pages. It includes series that a page no longer reports,
/// but that are still in its window.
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

/// How much of a page fits into the quota. A series has *vanished* if the page's window still has
/// it, but the new scrape does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaFit {
    /// The new scrape fits, and so do the vanished series.
    WithVanishedSeries,
    /// Only the series of the new scrape fit, so the page's vanished series must be dropped.
    NewScrapeOnly,
}

/// The cost of a page with these series. Each Service that selects the pod adds 1.
pub(super) fn cost<'a>(page: &PageIdentity, series: impl Iterator<Item = &'a Series>) -> usize {
    PAGE_COST
        + page.services.len()
        + series
            .map(|series| 1 + series.size() / BYTES_PER_COST)
            .sum::<usize>()
}

impl Windows {
    /// Makes room for a new scrape of `page`, by evicting pages of namespaces that use more of the
    /// quota. Nothing is evicted unless the scrape then fits.
    pub(super) fn make_room(
        &mut self,
        page: &PageIdentity,
        scrape: &Samples,
    ) -> Result<QuotaFit, QuotaError> {
        let window = self.by_key.get(&page.key);
        let earlier = window.into_iter().flat_map(|window| window.series.keys());
        // Try to make room for the vanished series too, and otherwise only for the new scrape.
        let vanished = earlier.filter(|series| !scrape.contains_key(series));
        let cost_with_vanished = cost(page, scrape.keys().chain(vanished));
        let (quota_fit, victims) = match self.victims(page, cost_with_vanished) {
            Ok(victims) => (QuotaFit::WithVanishedSeries, victims),
            Err(_) => {
                let victims = self.victims(page, cost(page, scrape.keys()))?;
                (QuotaFit::NewScrapeOnly, victims)
            }
        };
        for key in victims {
            self.by_key.remove(&key);
            // This invalidates the cached list of metric families.
            self.change_count += 1;
        }
        Ok(quota_fit)
    }

    /// Returns the keys of the pages to evict, so that `page` fits with `new_cost`.
    fn victims(&self, page: &PageIdentity, new_cost: usize) -> Result<Vec<String>, QuotaError> {
        let mut others: Vec<_> = self
            .by_key
            .values()
            .filter(|window| window.source.key != page.key)
            .collect();
        // Add up the costs as if the scrape were stored: for its pod, and in `used` by namespace.
        let mut pod_cost = new_cost;
        let mut used = BTreeMap::from([(&*page.namespace, new_cost)]);
        for window in &others {
            *used.entry(&window.source.namespace).or_default() += window.cost;
            let is_same_pod =
                (&window.source.namespace, &window.source.pod) == (&page.namespace, &page.pod);
            // A page has `ended` if it is no longer scraped.
            if !window.ended && is_same_pod {
                pod_cost += window.cost;
            }
        }

        if pod_cost > MAX_PER_POD {
            return Err(QuotaError::Pod);
        }
        let mut victims = Vec::new();
        while used.values().sum::<usize>() > MAX_PER_NODE {
            let own_usage = used[&*page.namespace];
            // A page can be evicted if its namespace uses more than this one. A namespace may also
            // evict its own ended pages in favour of a page that is still scraped.
            let evictable = others.iter().enumerate().filter(|(_, window)| {
                used[&*window.source.namespace] > own_usage
                    || (window.ended && window.source.namespace == page.namespace)
            });
            // Prefer the namespace that uses the most, then an ended page, then the costliest page.
            // The key only breaks ties.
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
