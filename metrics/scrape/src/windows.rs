//! What a node remembers of its pods' pages: for each series its last values, as far back as the cluster's rules look.
//!
//! Time is whatever clock the caller counts milliseconds on. Pure, and bounded: a page that does not fit is refused whole.

use std::collections::hash_map::RandomState;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasher;

use crate::wire::{Answer, Ask, Family, PodSeries, Values, Want, WireSelector};
use crate::{NAME, Selector, Series, TARGET_LABELS};

/// Where a page did not have a series that others have: a NaN that no calculation makes, Prometheus' mark for the same.
pub const MISSING: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

pub fn is_missing(value: f64) -> bool {
    value.to_bits() == MISSING.to_bits()
}

/// Series of one node; the memory of each is some 300 bytes.
const MOST_SERIES: usize = 100_000;
/// Families in a node's list of what exists.
const MOST_FAMILIES: usize = 10_000;
/// Before a server has said how far its rules look.
const KEEP_MS: u64 = 150_000;
/// Farther than this no window reaches.
const MOST_KEEP_MS: u64 = 630_000;

/// Whose page it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// Identifies the page; a pod may have several.
    pub key: String,
    pub namespace: String,
    pub pod: String,
    /// The Services that choose the pod, sorted.
    pub services: Vec<String>,
}

#[derive(Debug, Default)]
struct Window {
    of: Recorded,
    times: VecDeque<u64>,
    /// One value for each time.
    series: HashMap<Series, VecDeque<f64>>,
}

#[derive(Debug)]
pub struct Windows {
    node: String,
    pods: HashMap<String, Window>,
    keep_ms: u64,
    /// Changes whenever the list of families may have.
    generation: u64,
    families: Families,
}

/// The list of families as it was last made.
#[derive(Debug, Default)]
struct Families {
    known: u64,
    list: Vec<Family>,
    hasher: RandomState,
}

impl Windows {
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            pods: HashMap::new(),
            keep_ms: KEEP_MS,
            generation: 0,
            families: Families::default(),
        }
    }

    /// Adds what a pod's page said at `now`.
    ///
    /// # Errors
    /// When the node would keep more series than it may.
    pub fn record(
        &mut self,
        of: Recorded,
        now: u64,
        mut page: HashMap<Series, f64>,
    ) -> Result<(), String> {
        let others = self.pods.iter().filter(|(key, _)| **key != of.key);
        let kept: usize = others.map(|(_, window)| window.series.len()).sum();
        if kept + page.len() > MOST_SERIES {
            return Err(format!(
                "this node's pods have more than {MOST_SERIES} series"
            ));
        }
        let window = self.pods.entry(of.key.clone()).or_default();
        let old = window
            .times
            .iter()
            .take_while(|time| **time + self.keep_ms < now);
        let old = old.count();
        window.times.drain(..old);
        let before = window.series.len();
        window.series.retain(|series, values| {
            values.drain(..old);
            values.push_back(page.remove(series).unwrap_or(MISSING));
            !values.iter().copied().all(is_missing)
        });
        let changed = before != window.series.len() || !page.is_empty() || window.of != of;
        for (series, value) in page {
            let mut values = VecDeque::from(vec![MISSING; window.times.len()]);
            values.push_back(value);
            window.series.insert(series, values);
        }
        window.times.push_back(now);
        window.of = of;
        self.generation += u64::from(changed);
        Ok(())
    }

    /// Forgets pages that are gone.
    pub fn retain(&mut self, lives: impl Fn(&str) -> bool) {
        let before = self.pods.len();
        self.pods.retain(|key, _| lives(key));
        self.generation += u64::from(before != self.pods.len());
    }

    pub fn answer(&mut self, ask: &Ask, now: u64) -> Answer {
        self.keep_ms = ask.keep_ms.clamp(KEEP_MS, MOST_KEEP_MS);
        let known = self
            .families
            .hasher
            .hash_one((self.generation, &ask.selectors));
        if self.families.known != known {
            self.families.list = self.list(&ask.selectors);
            self.families.known = known;
        }
        let wants = |series: &str, namespace: &str| {
            let wanted =
                |want: &Want| want.series == series && [namespace, ""].contains(&&*want.namespace);
            ask.wants.iter().any(wanted)
        };
        let pods = self.pods.values().filter_map(|window| {
            let ages = window.times.iter().map(|time| now.saturating_sub(*time));
            let skipped = ages.clone().take_while(|age| *age > self.keep_ms).count();
            let chosen = window
                .series
                .iter()
                .filter(|(series, _)| wants(series.name(), &window.of.namespace));
            let series: Vec<Values> = chosen
                .map(|(series, values)| Values {
                    series: series.to_wire(),
                    values: values.iter().skip(skipped).copied().collect(),
                })
                .collect();
            (!series.is_empty() && skipped < window.times.len()).then(|| PodSeries {
                namespace: window.of.namespace.clone(),
                pod: window.of.pod.clone(),
                services: window.of.services.clone(),
                ages_ms: ages
                    .skip(skipped)
                    .map(|age| u32::try_from(age).unwrap_or(u32::MAX))
                    .collect(),
                series,
            })
        });
        Answer {
            known,
            pods: pods.collect(),
            families: if ask.known == known {
                Vec::new()
            } else {
                self.families.list.clone()
            },
        }
    }

    /// What exists of what the rules ask for.
    fn list(&self, selectors: &[WireSelector]) -> Vec<Family> {
        // The server has read them; one that this node cannot read chooses nothing.
        let selectors: Vec<Option<Selector>> =
            selectors.iter().map(|s| s.try_into().ok()).collect();
        let mut families: HashMap<(&str, Vec<&str>), BTreeSet<u32>> = HashMap::new();
        for window in self.pods.values() {
            for series in window.series.keys() {
                let chosen = (0u32..).zip(&selectors).filter(|(_, selector)| {
                    selector
                        .as_ref()
                        .is_some_and(|selector| self.chooses(selector, &window.of, series))
                });
                let chosen: Vec<u32> = chosen.map(|(index, _)| index).collect();
                if chosen.is_empty() {
                    continue;
                }
                let mut labels: Vec<&str> = series.labels().map(|(name, _)| name).collect();
                labels.extend(TARGET_LABELS);
                if !window.of.services.is_empty() && !labels.contains(&"service") {
                    labels.push("service");
                }
                labels.sort_unstable();
                families
                    .entry((series.name(), labels))
                    .or_default()
                    .extend(chosen);
            }
        }
        let families = families
            .into_iter()
            .map(|((name, labels), selectors)| Family {
                name: name.to_owned(),
                labels: labels.into_iter().map(str::to_owned).collect(),
                selectors: selectors.into_iter().collect(),
            });
        let mut list: Vec<Family> = families.collect();
        list.sort_unstable();
        list.truncate(MOST_FAMILIES);
        list
    }

    fn chooses(&self, selector: &Selector, of: &Recorded, series: &Series) -> bool {
        let with = |service: &str| {
            selector.matches(|label| match label {
                NAME => series.name(),
                "namespace" => &of.namespace,
                "node" => &self.node,
                "pod" => &of.pod,
                label => match series.label(label) {
                    None if label == "service" => service,
                    value => value.unwrap_or_default(),
                },
            })
        };
        if of.services.is_empty() {
            with("")
        } else {
            of.services.iter().any(|service| with(service))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exposition::{Format, parse};
    use crate::{Matcher, Operator};

    fn pod(name: &str, services: &[&str]) -> Recorded {
        Recorded {
            key: name.into(),
            namespace: "shop".into(),
            pod: name.into(),
            services: services.iter().map(|s| (*s).into()).collect(),
        }
    }

    fn page(text: &str) -> HashMap<Series, f64> {
        parse(Format::Text, text.as_bytes(), true, 100).unwrap()
    }

    fn ask(series: &str, namespace: &str) -> Ask {
        let any = |label, operator| Matcher::new(label, operator, "").unwrap();
        let selectors = [
            Selector(vec![any("namespace", Operator::NotEqual)]),
            Selector(vec![any("service", Operator::NotEqual)]),
        ];
        Ask {
            wants: vec![Want {
                series: series.into(),
                namespace: namespace.into(),
            }],
            selectors: selectors.iter().map(Into::into).collect(),
            ..Ask::default()
        }
    }

    #[test]
    fn values_stand_beside_their_times() {
        let mut windows = Windows::new("n1");
        let (a, b) = (pod("a", &["web"]), pod("b", &[]));
        windows
            .record(a.clone(), 1_000, page("x 1\ny 1\n"))
            .unwrap();
        windows.record(a.clone(), 16_000, page("x 2\n")).unwrap();
        windows
            .record(a.clone(), 31_000, page("x 3\nz 1\n"))
            .unwrap();
        windows.record(b, 31_000, page("x 9\n")).unwrap();
        let answer = windows.answer(&ask("z", "shop"), 32_000);
        assert_eq!(answer.pods.len(), 1);
        assert_eq!(answer.pods[0].ages_ms, [31_000, 16_000, 1_000]);
        assert_eq!(answer.pods[0].services, ["web"]);
        let values = &answer.pods[0].series[0].values;
        assert!(is_missing(values[0]) && is_missing(values[1]) && values[2] == 1.0);
        assert_eq!(windows.answer(&ask("x", ""), 32_000).pods.len(), 2);
        assert!(windows.answer(&ask("x", "other"), 32_000).pods.is_empty());

        // What has left the window is gone; so is a series that no page within it has.
        windows.record(a, 170_000, page("x 4\n")).unwrap();
        let answer = windows.answer(&ask("y", "shop"), 170_000);
        assert!(answer.pods.is_empty());
        let answer = windows.answer(&ask("x", "shop"), 170_000);
        let of_a = answer.pods.iter().find(|one| one.pod == "a").unwrap();
        assert_eq!(of_a.ages_ms, [139_000, 0]);
        windows.retain(|uid| uid == "b");
        assert!(windows.answer(&ask("z", "shop"), 170_000).pods.is_empty());
    }

    #[test]
    fn the_list_of_what_exists_is_sent_when_it_changed() {
        let mut windows = Windows::new("n1");
        let of = pod("a", &["web"]);
        windows
            .record(of.clone(), 0, page("x{code=\"1\"} 1\nx{code=\"2\"} 1\n"))
            .unwrap();
        windows
            .record(pod("b", &[]), 0, page("x{code=\"1\"} 1\n"))
            .unwrap();
        let mut ask = ask("", "");
        let first = windows.answer(&ask, 0);
        let told: Vec<String> = first
            .families
            .iter()
            .map(|f| format!("{} {} {:?}", f.name, f.labels.join(","), f.selectors))
            .collect();
        assert_eq!(
            told,
            [
                "x code,namespace,node,pod [0]",
                "x code,namespace,node,pod,service [0, 1]"
            ]
        );
        ask.known = first.known;
        windows
            .record(
                of.clone(),
                15_000,
                page("x{code=\"1\"} 2\nx{code=\"2\"} 1\n"),
            )
            .unwrap();
        let second = windows.answer(&ask, 15_000);
        assert!(second.known == first.known && second.families.is_empty());
        windows
            .record(of, 30_000, page("x{code=\"1\"} 3\ny 1\n"))
            .unwrap();
        assert_eq!(windows.answer(&ask, 30_000).families.len(), 3);
    }

    #[test]
    fn a_page_that_does_not_fit_is_refused_whole() {
        let mut windows = Windows::new("n1");
        let many = |from: usize| {
            let names = (from..from + 60_000).map(|n| format!("s{n}"));
            names
                .map(|name| (Series::new(&name, vec![]).unwrap(), 1.0))
                .collect()
        };
        windows.record(pod("a", &[]), 0, many(0)).unwrap();
        windows.record(pod("a", &[]), 1, many(0)).unwrap();
        let error = windows.record(pod("b", &[]), 0, many(0)).unwrap_err();
        assert_eq!(error, "this node's pods have more than 100000 series");
        assert!(windows.answer(&ask("s1", ""), 1).pods.len() == 1);
    }
}
