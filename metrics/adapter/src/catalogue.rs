//! The catalogue of metrics: the result of applying the rules to the series that their source has.
//!
//! Each namespace has its own metric names, so a series in one never changes the meaning of a
//! metric in another. If several rules produce the same metric, the last one wins. Upstream has one
//! list for the whole cluster: pkg/custom-provider/series_registry.go.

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

/// The series and the rule from which a metric is computed.
#[derive(Clone, Debug)]
pub struct Entry {
    pub series: String,
    pub rule: Rule,
}

/// For each metric name: the index of each rule that produces it, with the family of series that it
/// reads. The last rule comes first.
type Sources = BTreeMap<String, Vec<(usize, Arc<Family>)>>;

/// The metrics of one namespace.
#[derive(Debug)]
struct Names {
    version: u64,
    custom: Sources,
    external: Sources,
}

#[derive(Debug)]
pub struct Catalogue {
    rules: Rules,
    /// The metrics by namespace. The empty name holds Prometheus series that have no namespace.
    namespaces: BTreeMap<String, Arc<Names>>,
    /// The cached result of [`Self::all_custom`], with the kinds that it was computed for.
    listed: Mutex<Option<(Catalog, discovery::Listed)>>,
}

impl Names {
    fn new(rules: &Rules, mut families: Vec<Arc<Family>>, version: u64) -> Self {
        families.sort_unstable();
        let selectors = rules.selectors();
        let sources = |rules: &[Rule]| {
            let mut sources = Sources::new();
            for (position, rule) in rules.iter().enumerate().rev() {
                let place = selectors.iter().position(|known| known.0 == rule.series.0);
                let place = place.and_then(|place| u32::try_from(place).ok());
                let is_chosen = |family: &&Arc<Family>| {
                    place.is_some_and(|place| family.selectors.contains(&place))
                };
                for family in families.iter().filter(is_chosen) {
                    if let Some(metric) = rule.metric(&family.name) {
                        sources
                            .entry(metric)
                            .or_default()
                            .push((position, family.clone()));
                    }
                }
            }
            sources
        };
        Names {
            version,
            custom: sources(&rules.custom),
            external: sources(&rules.external),
        }
    }
}

impl Catalogue {
    /// Builds the catalogue. Each family refers to the selectors that match it by their index in
    /// [`Rules::selectors`].
    pub fn new<'a>(rules: &Rules, families: impl Iterator<Item = &'a Family>) -> Self {
        let mut by_namespace: BTreeMap<&str, Vec<Arc<Family>>> = BTreeMap::new();
        for family in families {
            let of_namespace = by_namespace.entry(&family.namespace).or_default();
            of_namespace.push(Arc::new(family.clone()));
        }
        let names = |(namespace, families): (&str, _)| {
            (
                namespace.to_owned(),
                Arc::new(Names::new(rules, families, 0)),
            )
        };
        Self::of(rules, by_namespace.into_iter().map(names).collect())
    }

    /// Builds the catalogue of the nodes' series, reusing each namespace of `before` whose series
    /// are unchanged.
    pub(crate) fn of_nodes(rules: &Rules, families: &Families, before: Option<&Self>) -> Self {
        let namespaces = families.namespaces().map(|(namespace, listed)| {
            let known = before.and_then(|before| before.namespaces.get(namespace));
            let names = match known.filter(|known| known.version == listed.version) {
                Some(known) => known.clone(),
                None => Arc::new(Names::new(rules, listed.families(), listed.version)),
            };
            (namespace.clone(), names)
        });
        Self::of(rules, namespaces.collect())
    }

    fn of(rules: &Rules, namespaces: BTreeMap<String, Arc<Names>>) -> Self {
        Self {
            rules: rules.clone(),
            namespaces,
            listed: Mutex::default(),
        }
    }

    /// Looks up a custom metric of one kind in a namespace. Returns its source, and the label that
    /// holds the objects' names.
    pub fn custom(
        &self,
        kinds: &Catalog,
        resource_type: &ResourceType,
        namespace: &str,
        metric: &str,
    ) -> Option<(Entry, String)> {
        let rules = &self.rules.custom;
        // CRDs can be added and removed, so labels are mapped to kinds on each request.
        let labels = vec![OnceCell::new(); rules.len()];
        let label = |rule: usize| {
            labels[rule]
                .get_or_init(|| rules[rule].label(kinds, resource_type))
                .as_ref()
        };
        let has_object_label = |rule: usize, family: &Family| {
            label(rule).is_some_and(|label| family.labels.contains(label))
        };
        let (position, entry) = self.find(
            rules,
            |names| names.custom.get(metric),
            namespace,
            has_object_label,
        )?;
        Some((entry, label(position)?.clone()))
    }

    pub fn external(&self, namespace: &str, metric: &str) -> Option<Entry> {
        let found = self.find(
            &self.rules.external,
            |names| names.external.get(metric),
            namespace,
            |_, _| true,
        );
        found.map(|(_, entry)| entry)
    }

    /// Finds the best source of a metric. Another namespace's series are used for a rule that is
    /// not namespaced, or as a fallback if this namespace has none. That exposes no data, since the
    /// rule's query decides which series it reads.
    fn find<'a>(
        &'a self,
        rules: &[Rule],
        sources: impl Fn(&'a Names) -> Option<&'a Vec<(usize, Arc<Family>)>>,
        namespace: &str,
        fits: impl Fn(usize, &Family) -> bool,
    ) -> Option<(usize, Entry)> {
        let candidates = self.namespaces.iter().filter_map(|(of, names)| {
            let (position, family) = sources(names)?
                .iter()
                .find(|(rule, family)| fits(*rule, family))?;
            let is_own = of == namespace;
            let applies = is_own || of.is_empty() || !rules[*position].is_namespaced();
            Some((applies, *position, is_own, Reverse(&family.name)))
        });
        let (_, position, _, Reverse(series)) = candidates.max()?;
        let entry = Entry {
            series: series.clone(),
            rule: rules[position].clone(),
        };
        Some((position, entry))
    }
}

#[cfg(test)]
mod tests;
