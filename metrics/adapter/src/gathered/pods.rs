//! Validates the scraped series that a node reports to the leader. A node may report only pods that
//! are bound to it, and only Services that select those pods.

use std::collections::HashMap;
use std::sync::Arc;

use caravel_api::Meta;
use caravel_gather::PERIOD;
use caravel_scrape::wire::PodSeries;
use caravel_scrape::{INGRESS_PREFIX, MISSING, Series};

/// How long a deleted pod is remembered. This is the longest time for which a node keeps samples,
/// and until then the pod's samples still contribute to rates.
const REMEMBERED_MS: u64 = 630_000;

/// The API objects against which the nodes' reports are validated.
pub trait Inventory: Send + Sync {
    /// The pods that are bound to a node.
    fn pods_on(&self, node: &str) -> Vec<Arc<Meta>>;

    /// Whether the Service of this name in the pod's namespace selects the pod.
    fn selects(&self, service: &str, pod: &Meta) -> bool;

    /// The namespaces that have an Ingress of the built-in class, or a backend of a Gateway. Every
    /// node's Ingress proxy may carry their traffic, so any node may report series for them.
    fn ingress_namespaces(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The current and the recently deleted pods of one node, by namespace and name.
///
/// The node's Ingress proxy is represented by a pod with an empty name, in each namespace that the
/// proxy serves.
#[derive(Debug, Default)]
pub(crate) struct Pods(HashMap<String, HashMap<String, PodRecord>>);

/// A pod's metadata, and when it was last observed.
#[derive(Debug)]
struct PodRecord {
    meta: Arc<Meta>,
    last_seen: u64,
    is_deleted: bool,
}

impl Pods {
    /// Updates the records from the API. A pod that is gone stays for `REMEMBERED_MS`, marked as
    /// deleted.
    pub fn refresh(&mut self, cluster: &dyn Inventory, node: &str, now: u64) {
        let proxy = |namespace| Meta {
            namespace,
            ..Meta::default()
        };
        let mut bound = cluster.pods_on(node);
        bound.extend(
            cluster
                .ingress_namespaces()
                .into_iter()
                .map(proxy)
                .map(Arc::new),
        );
        // Mark every record as deleted. The loop below replaces those of the pods that still exist.
        self.0.retain(|_, pods| {
            pods.retain(|_, record| {
                record.is_deleted = true;
                record.last_seen + REMEMBERED_MS >= now
            });
            !pods.is_empty()
        });
        for meta in bound {
            let pods = self.0.entry(meta.namespace.clone()).or_default();
            pods.insert(
                meta.name.clone(),
                PodRecord {
                    meta,
                    last_seen: now,
                    is_deleted: false,
                },
            );
        }
    }

    pub fn has_any_in(&self, namespace: &str) -> bool {
        self.0.contains_key(namespace)
    }

    pub fn namespaces(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Returns the report without the parts that the API does not confirm. A deleted pod has no
    /// current values, and no samples after its deletion. Returns `None` for an unknown pod.
    ///
    /// For a deleted pod that was last seen at 30 s, with a scrape period of 15 s:
    ///
    /// ```text
    /// scraped at   15 s   30 s   45 s   60 s      75 s
    /// reported     1      2      3      4         5
    /// returned     1      2      3      MISSING   MISSING
    /// ```
    pub fn verified(
        &self,
        mut report: PodSeries,
        cluster: &dyn Inventory,
        now: u64,
    ) -> Option<PodSeries> {
        let record = self.0.get(&report.namespace)?.get(&report.pod)?;
        // The Ingress proxy may report only its own series, so that it cannot forge a pod's.
        let is_ingress_proxy = report.pod.is_empty();
        if is_ingress_proxy {
            let is_proxy_series = |series: Series| series.name().starts_with(INGRESS_PREFIX);
            (report.series).retain(|series| {
                Series::from_wire(series.series.clone()).is_some_and(is_proxy_series)
            });
        }
        report.services.sort_unstable();
        report.services.dedup();
        report
            .services
            .retain(|service| cluster.selects(service, &record.meta));
        if record.is_deleted {
            // The pod was deleted at most one scrape period after it was last seen.
            let deleted_at = u128::from(record.last_seen) + PERIOD.as_millis();
            let before_deletion = report
                .ages_ms
                .iter()
                .take_while(|age| u128::from(now.saturating_sub(u64::from(**age))) <= deleted_at);
            // The samples are ordered oldest first. The newest is always dropped, so that the pod
            // has no current value.
            let kept = before_deletion
                .count()
                .min(report.ages_ms.len().saturating_sub(1));
            for series in &mut report.series {
                series
                    .values
                    .iter_mut()
                    .skip(kept)
                    .for_each(|value| *value = MISSING);
            }
        }
        Some(report)
    }
}
