//! Limits the series of one pod, and of all pods of a node.
//!
//! A namespace may use all of the node's free quota. When the node is full, a smaller namespace
//! evicts pages of the largest one, so each can always get an equal share.

use std::collections::BTreeMap;

use super::{Recorded, Windows};
use crate::{Samples, Series};

pub(super) const OF_NODE: usize = 100_000;
/// The limit for one pod, across all its pages. It includes series that have vanished but are still
/// in a window.
pub(super) const OF_POD: usize = 50_000;
/// A series counts once more for each this many bytes of its name and labels.
const BYTES: usize = 512;
/// The fixed cost of a page, which also bounds the number of pages.
const PAGE: usize = 50;

/// The quota that a page would exceed.
#[derive(Debug, thiserror::Error)]
pub enum QuotaError {
    #[error(
        "the pod has more than {OF_POD} series (a series counts once more for every {BYTES} bytes)"
    )]
    Pod,
    #[error(
        "the namespace has used up its share of this node's {OF_NODE} series (a series counts once more for every {BYTES} bytes)"
    )]
    Namespace,
}

/// How much of a scrape fits into the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Capacity {
    /// The page fits together with the series that only its earlier scrapes had.
    All,
    PageOnly,
}

pub(super) fn cost<'a>(of: &Recorded, series: impl Iterator<Item = &'a Series>) -> usize {
    PAGE + of.services.len()
        + series
            .map(|series| 1 + series.size() / BYTES)
            .sum::<usize>()
}

impl Windows {
    /// Makes room for a page by evicting pages of larger namespaces. It evicts nothing unless that
    /// frees enough.
    pub(super) fn make_room(
        &mut self,
        of: &Recorded,
        page: &Samples,
    ) -> Result<Capacity, QuotaError> {
        let earlier = self
            .pods
            .get(&of.key)
            .into_iter()
            .flat_map(|window| window.series.keys());
        let vanished = earlier.filter(|series| !page.contains_key(series));
        let (room, victims) = match self.victims(of, cost(of, page.keys().chain(vanished))) {
            Ok(victims) => (Capacity::All, victims),
            Err(_) => (Capacity::PageOnly, self.victims(of, cost(of, page.keys()))?),
        };
        for key in victims {
            self.pods.remove(&key);
            self.generation += 1;
        }
        Ok(room)
    }

    /// Selects the pages to evict so that the page `of` fits with this cost.
    fn victims(&self, of: &Recorded, cost: usize) -> Result<Vec<String>, QuotaError> {
        let mut others: Vec<_> = self
            .pods
            .values()
            .filter(|window| window.of.key != of.key)
            .collect();
        let (mut of_pod, mut used) = (cost, BTreeMap::from([(&*of.namespace, cost)]));
        for window in &others {
            *used.entry(&window.of.namespace).or_default() += window.cost;
            if !window.ended && (&window.of.namespace, &window.of.pod) == (&of.namespace, &of.pod) {
                of_pod += window.cost;
            }
        }

        if of_pod > OF_POD {
            return Err(QuotaError::Pod);
        }
        let mut victims = Vec::new();
        while used.values().sum::<usize>() > OF_NODE {
            let own = used[&*of.namespace];
            // A namespace may also evict its own ended pages in favour of a running one.
            let evictable = others.iter().enumerate().filter(|(_, window)| {
                used[&*window.of.namespace] > own
                    || (window.ended && window.of.namespace == of.namespace)
            });
            let largest = evictable.max_by_key(|(_, window)| {
                (
                    used[&*window.of.namespace],
                    window.ended,
                    window.cost,
                    &window.of.key,
                )
            });
            let Some((at, _)) = largest else {
                return Err(QuotaError::Namespace);
            };
            let victim = others.swap_remove(at);
            *used.entry(&victim.of.namespace).or_default() -= victim.cost;
            victims.push(victim.of.key.clone());
        }
        Ok(victims)
    }
}
