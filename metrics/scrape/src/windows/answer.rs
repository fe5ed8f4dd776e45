//! Builds a node's response to the leader's request for scraped series. The response has two parts,
//! each with a size limit that namespaces share fairly:
//!
//! - The *families* that exist. A family is the series of one namespace that have the same name and
//!   the same label names.
//! - The values of the *wanted* series, which are those that the leader's queries use.
//!
//! A `Window` holds the recent samples of one metrics endpoint, and `Windows` has all of this
//! node's. The entry point is [`Windows::answer`].

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::BuildHasher;

use super::{MAX_KEEP_MS, MIN_KEEP_MS, MISSING, PageIdentity, Window, Windows};
use crate::share::{self, Demands};
use crate::wire::{Answer, Family, PodSeries, SeriesRequest, Values, Want, WireSelector};
use crate::{MetricType, NAME, Selector, Series, TARGET_LABELS, TYPE};

/// The size limit of the list of families, measured by [`Family::size`].
const MAX_FAMILY_BYTES: usize = 16 << 20;
/// The size limit of the wanted series and their values.
const MAX_VALUE_BYTES: usize = 24 << 20;
/// In a [`Want`], this namespace stands for all namespaces.
const ALL_NAMESPACES: &str = "";

/// A namespace and a series name.
type NamespaceAndName<'a> = (&'a str, &'a str);

impl Windows {
    /// Builds the response to `request`. The list of families is left out if the leader already has
    /// its current version.
    pub fn answer(&mut self, request: &SeriesRequest, now: u64) -> Answer {
        self.keep_ms = request.keep_ms.clamp(MIN_KEEP_MS, MAX_KEEP_MS);
        // The list of families depends on the set of series and on the selectors, so its version is
        // a hash of both. `request.known` is the version that the leader already has.
        let version = self
            .families
            .hasher
            .hash_one((self.change_count, &request.selectors));
        if self.families.version != version {
            self.families.list = self.list_families(&request.selectors);
            self.families.version = version;
        }
        let (included, omitted) = self.split_wanted(&request.wants);
        let included: HashSet<NamespaceAndName<'_>> = included.into_iter().collect();
        let omitted = omitted.into_iter().map(|(namespace, series)| Want {
            series: series.to_owned(),
            namespace: namespace.to_owned(),
        });
        let pods = self
            .by_key
            .values()
            .filter_map(|window| self.copy_values(window, &included, now));
        Answer {
            known: version,
            pods: pods.collect(),
            omitted: omitted.collect(),
            families: if request.known == version {
                Vec::new()
            } else {
                self.families.list.clone()
            },
        }
    }

    /// Splits the wanted series into those that fit into the response and those that do not.
    fn split_wanted(
        &self,
        wants: &[Want],
    ) -> (Vec<NamespaceAndName<'_>>, Vec<NamespaceAndName<'_>>) {
        let wants: HashSet<NamespaceAndName<'_>> = wants
            .iter()
            .map(|want| (&*want.namespace, &*want.series))
            .collect();
        let mut sizes: BTreeMap<NamespaceAndName<'_>, usize> = BTreeMap::new();
        for window in self.by_key.values() {
            for (series, history) in &window.series {
                let (namespace, name) = (&*window.source.namespace, series.name());
                if wants.contains(&(namespace, name)) || wants.contains(&(ALL_NAMESPACES, name)) {
                    // Estimate the encoded size: the labels, 8 bytes per value, and some overhead.
                    *sizes.entry((namespace, name)).or_default() +=
                        series.size() + 8 * history.values.len() + 20;
                }
            }
        }
        // `Demands` lists items with their sizes, by namespace.
        let mut demands = Demands::new();
        for ((namespace, name), size) in sizes {
            demands
                .entry(namespace)
                .or_default()
                .push((size, (namespace, name)));
        }
        share::split(MAX_VALUE_BYTES, demands)
    }

    /// Returns a window's series that are in `included`. If the endpoint is no longer scraped, each
    /// series ends with a staleness marker, as in Prometheus. A query for the current value then
    /// finds nothing, but a `rate` still uses the earlier samples that are in its time range.
    fn copy_values(
        &self,
        window: &Window,
        included: &HashSet<NamespaceAndName<'_>>,
        now: u64,
    ) -> Option<PodSeries> {
        let ages = window.times.iter().map(|time| now.saturating_sub(*time));
        // The oldest scrapes may have expired since the window was last written.
        let expired = ages.clone().take_while(|age| *age > self.keep_ms).count();
        let staleness_marker = window.ended.then_some(MISSING);
        let selected = window
            .series
            .iter()
            .filter(|(series, _)| included.contains(&(&*window.source.namespace, series.name())));
        let series: Vec<Values> = selected
            .map(|(series, history)| Values {
                series: series.to_wire(),
                values: history
                    .values
                    .iter()
                    .skip(expired)
                    .copied()
                    .chain(staleness_marker)
                    .collect(),
            })
            .collect();
        let staleness_marker_age = window.ended.then_some(0);
        let ages = ages.skip(expired).chain(staleness_marker_age);
        // Leave out a window that has no included series, or whose scrapes have all expired.
        let has_values = !series.is_empty() && expired < window.times.len();
        has_values.then(|| PodSeries {
            namespace: window.source.namespace.clone(),
            pod: window.source.pod.clone(),
            services: window.source.services.clone(),
            ages_ms: ages
                .map(|age| u32::try_from(age).unwrap_or(u32::MAX))
                .collect(),
            series,
        })
    }

    /// Lists the families of series that match `selectors`, which are the `seriesQuery` fields of
    /// the custom metrics rules.
    fn list_families(&self, selectors: &[WireSelector]) -> Vec<Family> {
        // The server has validated the selectors. A selector that this node still cannot compile
        // matches nothing.
        let selectors: Vec<Option<Selector>> =
            selectors.iter().map(|s| s.try_into().ok()).collect();
        // The key is a family: its namespace and name, and its label names. The value has the
        // indexes of the selectors that match the family.
        let mut families: BTreeMap<(NamespaceAndName<'_>, Vec<&str>), BTreeSet<u32>> =
            BTreeMap::new();
        for window in self.by_key.values() {
            for (series, history) in &window.series {
                let mut matching_indexes = Vec::new();
                for (index, selector) in selectors.iter().enumerate() {
                    if let Some(selector) = selector
                        && self.is_selected(selector, &window.source, series, history.metric_type)
                    {
                        matching_indexes.push(index as u32);
                    }
                }
                if matching_indexes.is_empty() {
                    continue;
                }
                let labels = label_names(series, &window.source);
                let namespace_and_name = (&*window.source.namespace, series.name());
                families
                    .entry((namespace_and_name, labels))
                    .or_default()
                    .extend(matching_indexes);
            }
        }
        let mut demands = Demands::new();
        for (((namespace, name), labels), selector_indexes) in families {
            let family = Family {
                name: name.to_owned(),
                labels: labels.into_iter().map(str::to_owned).collect(),
                selectors: selector_indexes.into_iter().collect(),
                namespace: namespace.to_owned(),
            };
            let size = family.size();
            demands.entry(namespace).or_default().push((size, family));
        }
        let (fitting, _) = share::split(MAX_FAMILY_BYTES, demands);
        fitting
    }

    /// Whether `selector` matches a series, together with the labels of its pod. A series without a
    /// label `service` of its own takes that label from a Service that selects the pod. If there
    /// are several such Services, each is tried, and one match suffices.
    fn is_selected(
        &self,
        selector: &Selector,
        source: &PageIdentity,
        series: &Series,
        metric_type: MetricType,
    ) -> bool {
        let matches_with_service = |service: &str| {
            selector.matches(|label| match label {
                NAME => series.name(),
                TYPE => metric_type.label(),
                "namespace" => &source.namespace,
                "node" => &self.node,
                "pod" => &source.pod,
                label => match series.label(label) {
                    None if label == "service" => service,
                    value => value.unwrap_or_default(),
                },
            })
        };
        if source.services.is_empty() || selector.0.iter().all(|matcher| matcher.label != "service")
        {
            matches_with_service("")
        } else {
            source
                .services
                .iter()
                .any(|service| matches_with_service(service))
        }
    }
}

/// The sorted names of the labels that a query sees: the series' own, `namespace`, `node`, `pod`
/// and `service`.
fn label_names<'a>(series: &'a Series, source: &PageIdentity) -> Vec<&'a str> {
    let mut labels: Vec<&str> = series.labels().map(|(name, _)| name).collect();
    labels.extend(TARGET_LABELS);
    // The series of the node's Ingress proxy belong to no pod.
    if source.pod.is_empty() {
        labels.retain(|label| *label != "pod");
    }
    if !source.services.is_empty() && !labels.contains(&"service") {
        labels.push("service");
    }
    labels.sort_unstable();
    labels
}
