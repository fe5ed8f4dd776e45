//! Lists the custom and external metrics that exist. Rules in prometheus-adapter's format derive
//! them from the series that Prometheus or the nodes have. A rule reads a [`Family`]: the series
//! that have the same namespace, name and label names.
//!
//! ```text
//! family   namespace shop, name http_requests_total, labels namespace and pod
//! metric   http_requests, of the Pods in shop (by a default rule)
//! ```
//!
//! A metric is looked up in this order:
//!
//! 1. Families that the rule's query can read for the requested namespace come first. So `x` can be
//!    a gauge in one namespace, and the rate of `x_total` in another.
//! 2. If several rules produce the metric from those families, the last rule wins.
//! 3. If there is no such family, one from another namespace supplies the series' name. The metric
//!    then exists, but its query finds no values in the requested namespace.
//!
//! In contrast, prometheus-adapter has one list for the whole cluster
//! (pkg/custom-provider/series_registry.go).

mod discovery;

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{Catalog, ResourceType};
use caravel_scrape::wire::Family;
use parking_lot::Mutex;

use crate::Rules;
use crate::gathered::Families;
use crate::rules::Rule;

#[derive(Debug)]
pub struct MetricRegistry {
    rules: Rules,
    /// The metrics by namespace. The key `""` is for Prometheus series that have no namespace.
    namespaces: BTreeMap<String, Arc<NamespaceMetrics>>,
    /// The cached result of [`Self::all_custom`], with the kinds that it was computed for.
    discovery_cache: Mutex<Option<(Catalog, discovery::ResourceNames)>>,
}

/// The series and the rule from which a metric is computed.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The series' name, such as `http_requests_total`.
    pub series: String,
    pub rule: Rule,
}

/// The sources of each metric, by its name. A *source* is the index of a rule that produces the
/// metric, and the family that the rule reads. The last rule's sources come first.
type SourcesByMetric = BTreeMap<String, Vec<(usize, Arc<Family>)>>;

/// The metrics of one namespace.
#[derive(Debug)]
struct NamespaceMetrics {
    /// The version of the namespace's list of families from which these metrics were built.
    version: u64,
    custom: SourcesByMetric,
    external: SourcesByMetric,
}

impl MetricRegistry {
    /// Builds the registry. Each family refers to the selectors that match it by their index in
    /// [`Rules::selectors`].
    pub fn new<'a>(rules: &Rules, families: impl Iterator<Item = &'a Family>) -> Self {
        let mut by_namespace: BTreeMap<&str, Vec<Arc<Family>>> = BTreeMap::new();
        for family in families {
            let in_namespace = by_namespace.entry(&family.namespace).or_default();
            in_namespace.push(Arc::new(family.clone()));
        }
        let metrics = |(namespace, families): (&str, _)| {
            (
                namespace.to_owned(),
                Arc::new(NamespaceMetrics::new(rules, families, 0)),
            )
        };
        Self::from_namespaces(rules, by_namespace.into_iter().map(metrics).collect())
    }

    /// Builds the registry of the nodes' series, reusing each namespace of `before` whose series
    /// are unchanged.
    pub(crate) fn of_nodes(rules: &Rules, families: &Families, before: Option<&Self>) -> Self {
        let namespaces = families.namespaces().map(|(namespace, listed)| {
            let old_metrics = before.and_then(|before| before.namespaces.get(namespace));
            let metrics = match old_metrics.filter(|old| old.version == listed.version) {
                Some(unchanged) => unchanged.clone(),
                None => Arc::new(NamespaceMetrics::new(
                    rules,
                    listed.families(),
                    listed.version,
                )),
            };
            (namespace.clone(), metrics)
        });
        Self::from_namespaces(rules, namespaces.collect())
    }

    fn from_namespaces(rules: &Rules, namespaces: BTreeMap<String, Arc<NamespaceMetrics>>) -> Self {
        Self {
            rules: rules.clone(),
            namespaces,
            discovery_cache: Mutex::default(),
        }
    }

    /// Looks up a custom metric of one kind in a namespace. Returns its series and rule, and the
    /// label that holds the objects' names. `kinds` has all kinds that the API server serves.
    pub fn custom(
        &self,
        kinds: &Catalog,
        resource_type: &ResourceType,
        namespace: &str,
        metric: &str,
    ) -> Option<(Entry, String)> {
        let rules = &self.rules.custom;
        // The *object label* is the label that names objects of this kind, such as `pod` for Pods.
        // It depends on the rule, and is cached only for this request, because CRDs can be added
        // and removed.
        let object_labels = vec![OnceCell::new(); rules.len()];
        let object_label = |rule_index: usize| {
            object_labels[rule_index]
                .get_or_init(|| rules[rule_index].label(kinds, resource_type))
                .as_ref()
        };
        let has_object_label = |rule_index: usize, family: &Family| {
            object_label(rule_index).is_some_and(|label| family.labels.contains(label))
        };
        let (rule_index, entry) = self.find(
            rules,
            |metrics| metrics.custom.get(metric),
            namespace,
            has_object_label,
        )?;
        Some((entry, object_label(rule_index)?.clone()))
    }

    pub fn external(&self, namespace: &str, metric: &str) -> Option<Entry> {
        let found = self.find(
            &self.rules.external,
            |metrics| metrics.external.get(metric),
            namespace,
            |_, _| true,
        );
        found.map(|(_, entry)| entry)
    }

    /// Finds the series and the rule from which a metric is computed, and returns them with the
    /// rule's index. `sources_in` looks the metric up in one namespace. Each namespace's first
    /// usable source is a [`Candidate`], and the best candidate wins.
    ///
    /// A winner from another namespace exposes none of that namespace's values: only the series'
    /// name is returned, and the rule's query decides which namespace is read.
    fn find<'a>(
        &'a self,
        rules: &[Rule],
        sources_in: impl Fn(&'a NamespaceMetrics) -> Option<&'a Vec<(usize, Arc<Family>)>>,
        namespace: &str,
        is_usable: impl Fn(usize, &Family) -> bool,
    ) -> Option<(usize, Entry)> {
        let candidates = self
            .namespaces
            .iter()
            .filter_map(|(source_namespace, metrics)| {
                let (rule_index, family) = sources_in(metrics)?
                    .iter()
                    .find(|(rule_index, family)| is_usable(*rule_index, family))?;
                let is_in_requested_namespace = source_namespace == namespace;
                let is_readable = is_in_requested_namespace
                    || source_namespace.is_empty()
                    || !rules[*rule_index].is_namespaced();
                Some(Candidate {
                    is_readable,
                    rule_index: *rule_index,
                    is_in_requested_namespace,
                    series_name: Reverse(family.name.as_str()),
                })
            });
        let best = candidates.max()?;
        let Reverse(series_name) = best.series_name;
        let entry = Entry {
            series: series_name.to_owned(),
            rule: rules[best.rule_index].clone(),
        };
        Some((best.rule_index, entry))
    }
}

/// Ranks the families from which a metric could be computed. The fields are compared in order, and
/// the greatest candidate wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    /// Whether the rule's query reads this family when it runs for the requested namespace.
    is_readable: bool,
    rule_index: usize,
    is_in_requested_namespace: bool,
    /// The first name in alphabetical order wins.
    series_name: Reverse<&'a str>,
}

impl NamespaceMetrics {
    fn new(rules: &Rules, mut families: Vec<Arc<Family>>, version: u64) -> Self {
        families.sort_unstable();
        let selectors = rules.selectors();
        let selector_texts = Vec::from_iter(selectors.iter().map(|(text, _)| text.as_str()));
        NamespaceMetrics {
            version,
            custom: apply_rules(&rules.custom, &selector_texts, &families),
            external: apply_rules(&rules.external, &selector_texts, &families),
        }
    }
}

/// Returns the metrics that `rules` produce from `families`.
///
/// Each rule has a *selector* (its `seriesQuery`), such as `{namespace!=""}`. `selector_texts`
/// lists the distinct selectors, and `family.selectors` has the indexes of those that match the
/// family.
fn apply_rules(
    rules: &[Rule],
    selector_texts: &[&str],
    families: &[Arc<Family>],
) -> SourcesByMetric {
    let mut sources = SourcesByMetric::new();
    for (rule_index, rule) in rules.iter().enumerate().rev() {
        let (rule_selector, _) = &rule.series;
        let position = selector_texts
            .iter()
            .position(|text| *text == rule_selector.as_str());
        let Some(selector_index) = position.and_then(|index| u32::try_from(index).ok()) else {
            continue;
        };
        for family in families {
            if family.selectors.contains(&selector_index)
                && let Some(metric) = rule.metric(&family.name)
            {
                sources
                    .entry(metric)
                    .or_default()
                    .push((rule_index, family.clone()));
            }
        }
    }
    sources
}

#[cfg(test)]
mod tests;
