//! Lists the custom and external metrics for API discovery. Every client reads that list, so its
//! size is limited, and namespaces share the limit fairly.
//!
//! A metric that is not listed is still served.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::{Catalog, ResourceTypeRef};

use super::{MetricRegistry, NamespaceMetrics};

/// The approximate size of a discovery entry, apart from its name.
const ENTRY_BYTES: usize = 150;
const MAX_NAMESPACE_BYTES: usize = 384 * 1024;
const MAX_BYTES: usize = 1 << 20;

/// Resource names such as `pods/http_requests`, each with whether it is namespaced.
pub(super) type ResourceNames = Arc<BTreeMap<String, bool>>;

impl MetricRegistry {
    /// Lists the custom metrics as resource names such as `pods/http_requests`, each with whether
    /// it is namespaced.
    pub fn all_custom(&self, kinds: &Catalog) -> Arc<BTreeMap<String, bool>> {
        // The result is cached for as long as the served kinds stay the same.
        let mut cache = self.discovery_cache.lock();
        if let Some((cached_kinds, names)) = cache.as_ref()
            && cached_kinds.is(kinds)
        {
            return names.clone();
        }
        // For each rule, a map from a series label to the kind of object that the label names.
        let rules = self.rules.custom.iter();
        let kinds_by_label: Vec<_> = rules.map(|rule| rule.kinds_by_label(kinds)).collect();
        let by_namespace = self
            .namespaces
            .values()
            .map(|metrics| custom_entries(metrics, &kinds_by_label));
        let all = Arc::new(take_fairly(by_namespace));
        *cache = Some((kinds.clone(), all.clone()));
        all
    }

    pub fn all_external(&self) -> impl Iterator<Item = String> + use<> {
        let is_namespaced = true;
        let namespaces = self.namespaces.values();
        take_fairly(namespaces.map(|metrics| {
            metrics
                .external
                .keys()
                .map(move |metric| (metric.clone(), is_namespaced))
        }))
        .into_keys()
    }
}

/// Lists the custom metrics of one namespace. A metric is listed once for each kind that a label of
/// its series names, such as `pods` for the label `pod`.
fn custom_entries<'a>(
    metrics: &'a NamespaceMetrics,
    kinds_by_label: &'a [BTreeMap<String, &'a ResourceTypeRef>],
) -> impl Iterator<Item = (String, bool)> + 'a {
    metrics.custom.iter().flat_map(move |(metric, sources)| {
        let mut resources = BTreeSet::new();
        // Each source is the index of a rule, and a family of series that the rule reads.
        for (rule, family) in sources.iter() {
            for label in family.labels.iter() {
                if let Some(kind) = kinds_by_label[*rule].get(label) {
                    resources.insert((kind.group_resource(), kind.is_namespaced()));
                }
            }
        }
        resources
            .into_iter()
            .map(move |(resource, namespaced)| (format!("{resource}/{metric}"), namespaced))
    })
}

/// Repeatedly takes an entry from the namespace that has used the fewest bytes, until the list is
/// full. A namespace that reaches its own limit drops out. A name that several namespaces have is
/// listed once.
fn take_fairly<I: Iterator<Item = (String, bool)>>(
    namespaces: impl Iterator<Item = I>,
) -> BTreeMap<String, bool> {
    // The remaining entries of each namespace, keyed by (the bytes that it has used, its index).
    let mut waiting: BTreeMap<(usize, usize), I> = namespaces
        .enumerate()
        .map(|(index, entries)| ((0, index), entries))
        .collect();
    let (mut listed, mut bytes) = (BTreeMap::new(), 0);
    while bytes < MAX_BYTES
        && let Some(((used, index), mut entries)) = waiting.pop_first()
    {
        let Some((name, namespaced)) = entries.next() else {
            continue;
        };
        let size = name.len() + ENTRY_BYTES;
        if listed.insert(name, namespaced).is_none() {
            bytes += size;
        }
        if used + size < MAX_NAMESPACE_BYTES {
            waiting.insert((used + size, index), entries);
        }
    }
    listed
}
