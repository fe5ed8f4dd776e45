//! Which metrics exist: the rules, applied to the series that their source has. Pure.
//! Upstream: pkg/custom-provider/series_registry.go.

use std::collections::BTreeMap;

use caravel_api::{Catalog, Row};
use caravel_scrape::wire::Family;

use crate::Rules;
use crate::rules::Rule;

/// Where a metric comes from. Of several series that would become one metric, the first rule's first has it.
#[derive(Clone, Debug)]
pub struct Entry {
    pub series: String,
    pub rule: Rule,
}

type SeriesByMetric = BTreeMap<String, String>;

#[derive(Clone, Debug, Default)]
pub struct Catalogue {
    /// For each rule, its series by label and metric. Kinds come and go, so labels are matched with them on each request.
    custom: Vec<(Rule, BTreeMap<String, SeriesByMetric>)>,
    external: BTreeMap<String, Entry>,
}

impl Catalogue {
    /// `families` name the rules' selectors by their places in [`Rules::selectors`].
    pub fn new<'a>(rules: &Rules, families: impl Iterator<Item = &'a Family>) -> Self {
        let mut families: Vec<&Family> = families.collect();
        families.sort_unstable();
        let selectors = rules.selectors();
        let chosen = |rule: &Rule| {
            let place = selectors.iter().position(|known| known.0 == rule.series.0);
            let place = place.and_then(|place| u32::try_from(place).ok());
            let of_rule =
                move |family: &&&Family| place.is_some_and(|p| family.selectors.contains(&p));
            families.iter().filter(of_rule).copied().collect::<Vec<_>>()
        };
        let mut catalogue = Self::default();
        for rule in &rules.custom {
            let mut by_label: BTreeMap<String, SeriesByMetric> = BTreeMap::new();
            for family in chosen(rule) {
                let Some(metric) = rule.metric(&family.name) else {
                    continue;
                };
                for label in &family.labels {
                    let metrics = by_label.entry(label.clone()).or_default();
                    metrics
                        .entry(metric.clone())
                        .or_insert_with(|| family.name.clone());
                }
            }
            catalogue.custom.push((rule.clone(), by_label));
        }
        for rule in &rules.external {
            for family in chosen(rule) {
                if let Some(metric) = rule.metric(&family.name) {
                    let entry = || Entry::new(rule, &family.name);
                    catalogue.external.entry(metric).or_insert_with(entry);
                }
            }
        }
        catalogue
    }

    /// The source of a metric of one kind, and the label that names the objects.
    pub fn custom(&self, kinds: &Catalog, row: &Row, metric: &str) -> Option<(Entry, String)> {
        self.custom.iter().find_map(|(rule, by_label)| {
            let label = rule.label(kinds, row)?;
            Some((Entry::new(rule, by_label.get(&label)?.get(metric)?), label))
        })
    }

    pub fn external(&self, metric: &str) -> Option<&Entry> {
        self.external.get(metric)
    }

    /// `pods/http_requests`, and whether those are in namespaces.
    pub fn all_custom(&self, kinds: &Catalog) -> impl Iterator<Item = (String, bool)> + use<> {
        let mut all = BTreeMap::new();
        for (rule, by_label) in &self.custom {
            for (label, row) in rule.objects(kinds) {
                for metric in by_label.get(&label).into_iter().flat_map(BTreeMap::keys) {
                    all.insert(
                        format!("{}/{metric}", row.group_resource()),
                        row.is_namespaced(),
                    );
                }
            }
        }
        all.into_iter()
    }

    pub fn all_external(&self) -> impl Iterator<Item = &str> {
        self.external.keys().map(String::as_str)
    }
}

impl Entry {
    fn new(rule: &Rule, series: &str) -> Self {
        Self {
            series: series.to_owned(),
            rule: rule.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::Source;

    #[test]
    fn the_defaults_find_objects_by_labels() {
        let family = |name: &str, labels: &str| Family {
            name: name.into(),
            labels: labels.split(',').map(str::to_owned).collect(),
            selectors: vec![1],
        };
        let families = [
            family("http_requests_total", "code,namespace,node,pod,service"),
            family("http_requests_total", "code,namespace,node,pod"),
            family("queue_length", "deployment,namespace"),
        ];
        let catalogue = Catalogue::new(&Rules::defaults(Source::Nodes), families.iter());
        let all: Vec<String> = catalogue
            .all_custom(&Catalog::built_in())
            .map(|(name, namespaced)| format!("{name}{}", if namespaced { "" } else { " cluster" }))
            .collect();
        assert_eq!(
            all,
            [
                "deployments.apps/queue_length",
                "namespaces/http_requests cluster",
                "namespaces/queue_length cluster",
                "nodes/http_requests cluster",
                "pods/http_requests",
                "services/http_requests",
            ]
        );
        let external: Vec<&str> = catalogue.all_external().collect();
        assert_eq!(external, ["http_requests", "queue_length"]);
        assert_eq!(
            catalogue.external("http_requests").unwrap().series,
            "http_requests_total"
        );
    }
}
