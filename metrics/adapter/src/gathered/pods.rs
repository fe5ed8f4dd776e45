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
    /// current values, and no samples after its deletion.
    pub fn verified(
        &self,
        mut pod: PodSeries,
        cluster: &dyn Inventory,
        now: u64,
    ) -> Option<PodSeries> {
        let record = self.0.get(&pod.namespace)?.get(&pod.pod)?;
        if pod.pod.is_empty() {
            let is_proxy_series = |series: Series| series.name().starts_with(INGRESS_PREFIX);
            (pod.series).retain(|series| {
                Series::from_wire(series.series.clone()).is_some_and(is_proxy_series)
            });
        }
        pod.services.sort_unstable();
        pod.services.dedup();
        pod.services
            .retain(|service| cluster.selects(service, &record.meta));
        if record.is_deleted {
            // The pod was deleted at most one scrape period after it was last seen.
            let deleted_at = u128::from(record.last_seen) + PERIOD.as_millis();
            let earlier = pod
                .ages_ms
                .iter()
                .take_while(|age| u128::from(now.saturating_sub(u64::from(**age))) <= deleted_at);
            // The samples are ordered oldest first. The newest is always dropped, so that the pod
            // has no current value.
            let kept = earlier.count().min(pod.ages_ms.len().saturating_sub(1));
            for series in &mut pod.series {
                series
                    .values
                    .iter_mut()
                    .skip(kept)
                    .for_each(|value| *value = MISSING);
            }
        }
        Some(pod)
    }
}
