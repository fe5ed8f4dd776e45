//! What nodes told of their pods' series, as the server that leads has it: the newest answer of each node, nothing older.
//!
//! Time is whatever clock the caller counts milliseconds on.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use caravel_scrape::wire::{Answer, Ask, Family, Monitored, PodSeries, Want};
use caravel_scrape::{NAME, Selector, Series};

use crate::Rules;
use crate::promql::{Found, Labels, Lookup};

/// A pod that was not read for this long says nothing any more: three pages are missing.
const STALE_MS: u64 = 60_000;
/// What nobody asked for within this time is no longer gathered.
const WANTED_MS: u64 = 300_000;
/// Series names at one time, each of one namespace or of all.
const MOST_WANTS: usize = 2_000;

#[derive(Debug, Default)]
pub struct Gathered {
    nodes: HashMap<String, Node>,
    /// How many nodes have it.
    families: HashMap<Arc<Family>, usize>,
    /// Changes with `families`.
    version: u64,
    wants: BTreeMap<Want, u64>,
    /// The pages that monitors select, by node.
    pub(crate) monitored: HashMap<String, Vec<Monitored>>,
}

#[derive(Debug, Default)]
struct Node {
    known: u64,
    families: Vec<Arc<Family>>,
    /// What its answer was for.
    asked: HashSet<Want>,
    /// By the series' name.
    series: HashMap<String, Vec<Kept>>,
}

#[derive(Debug)]
struct Kept {
    pod: Arc<Pod>,
    series: Series,
    values: Vec<f64>,
}

#[derive(Debug)]
struct Pod {
    node: String,
    namespace: String,
    name: String,
    services: Vec<String>,
    /// When it was read.
    times: Vec<u64>,
}

impl Gathered {
    /// The question for one node.
    pub fn ask(&mut self, node: &str, rules: &Rules, now: u64) -> Ask {
        self.wants.retain(|_, asked| *asked + WANTED_MS >= now);
        Ask {
            keep_ms: rules.range_ms,
            wants: self.wants.keys().cloned().collect(),
            selectors: rules
                .selectors()
                .into_iter()
                .map(|(_, s)| s.into())
                .collect(),
            known: self.nodes.get(node).map_or(0, |node| node.known),
            monitored: self.monitored.get(node).cloned().unwrap_or_default(),
        }
    }

    /// Notes what a query needs.
    ///
    /// # Errors
    /// When too much else is gathered.
    pub fn want(&mut self, wants: &[Want], now: u64) -> Result<(), TooMany> {
        for want in wants {
            if self.wants.len() >= MOST_WANTS && !self.wants.contains_key(want) {
                return Err(TooMany);
            }
            self.wants.insert(want.clone(), now);
        }
        Ok(())
    }

    /// Whether every node was asked for all of these.
    pub fn has(&self, wants: &[Want]) -> bool {
        let asked = |node: &Node| wants.iter().all(|want| node.asked.contains(want));
        self.nodes.values().all(asked)
    }

    /// A node did not answer `ask`. What it told before is good until it is too old.
    pub fn missed(&mut self, name: &str, ask: &Ask) {
        if let Some(node) = self.nodes.get_mut(name) {
            node.asked.extend(ask.wants.iter().cloned());
        }
    }

    /// Takes a node's answer to `ask`, received at `now`.
    pub fn take(&mut self, name: &str, ask: &Ask, answer: Answer, now: u64) {
        let node = self.nodes.entry(name.to_owned()).or_default();
        node.asked = ask.wants.iter().cloned().collect();
        node.series = HashMap::new();
        for pod in answer.pods {
            keep(name, pod, now, &mut node.series);
        }
        if answer.known != node.known {
            let old = std::mem::take(&mut node.families);
            for family in answer.families {
                let family = Arc::new(family);
                let (known, count) = match self.families.remove_entry(&family) {
                    Some((known, count)) => (known, count),
                    None => {
                        self.version += 1;
                        (family, 0)
                    }
                };
                node.families.push(known.clone());
                self.families.insert(known, count + 1);
            }
            node.known = answer.known;
            self.release(old);
        }
    }

    /// Forgets nodes that are gone.
    pub fn retain(&mut self, lives: impl Fn(&str) -> bool) {
        let gone: Vec<String> = self
            .nodes
            .keys()
            .filter(|node| !lives(node))
            .cloned()
            .collect();
        for name in gone {
            if let Some(node) = self.nodes.remove(&name) {
                self.release(node.families);
            }
        }
    }

    fn release(&mut self, families: Vec<Arc<Family>>) {
        for family in families {
            if let Some(count) = self.families.get_mut(&family) {
                *count -= 1;
                if *count == 0 {
                    self.families.remove(&family);
                    self.version += 1;
                }
            }
        }
    }

    pub fn families(&self) -> impl Iterator<Item = &Family> {
        self.families.keys().map(AsRef::as_ref)
    }

    /// Changes when [`Self::families`] does.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The series as they are at `now`.
    pub fn at(&self, now: u64) -> At<'_> {
        At {
            gathered: self,
            now,
        }
    }
}

/// More series are asked for than are gathered at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("more than {MOST_WANTS} series are in use by metrics already")]
pub struct TooMany;

fn keep(node: &str, pod: PodSeries, now: u64, kept: &mut HashMap<String, Vec<Kept>>) {
    let times: Vec<u64> = pod
        .ages_ms
        .iter()
        .map(|age| now.saturating_sub(u64::from(*age)))
        .collect();
    let of = Arc::new(Pod {
        node: node.to_owned(),
        namespace: pod.namespace,
        name: pod.pod,
        services: pod.services,
        times,
    });
    for one in pod.series {
        let Some(series) = Series::from_wire(one.series) else {
            continue;
        };
        if one.values.len() == of.times.len() {
            let name = series.name().to_owned();
            let (pod, values) = (of.clone(), one.values);
            kept.entry(name).or_default().push(Kept {
                pod,
                series,
                values,
            });
        }
    }
}

pub struct At<'a> {
    gathered: &'a Gathered,
    now: u64,
}

impl Lookup for At<'_> {
    fn find(&self, selector: &Selector, by_service: bool) -> Vec<Found<'_>> {
        let Some(name) = selector.exactly(NAME) else {
            return Vec::new();
        };
        let nodes = self.gathered.nodes.values();
        let kept = nodes.filter_map(|node| node.series.get(name)).flatten();
        let fresh = kept.filter(|kept| {
            let newest = kept.pod.times.last();
            newest.is_some_and(|time| time + STALE_MS >= self.now)
        });
        let mut found = Vec::new();
        for kept in fresh {
            let services: Vec<Option<&str>> = match kept.pod.services.as_slice() {
                services @ [_, ..] if by_service => services.iter().map(|s| Some(&**s)).collect(),
                _ => vec![None],
            };
            for service in services {
                let value = |label: &str| kept.label(label, service).unwrap_or_default();
                if selector.matches(value) {
                    found.push(Found {
                        labels: kept.labels(service),
                        ages_ms: kept
                            .pod
                            .times
                            .iter()
                            .map(|t| self.now.saturating_sub(*t))
                            .collect(),
                        values: &kept.values,
                    });
                }
                // A series that names a Service itself is of that one alone.
                if kept.series.label("service").is_some() {
                    break;
                }
            }
        }
        found
    }
}

impl Kept {
    fn label<'a>(&'a self, label: &str, service: Option<&'a str>) -> Option<&'a str> {
        match label {
            NAME => Some(self.series.name()),
            "namespace" => Some(&self.pod.namespace),
            "node" => Some(&self.pod.node),
            "pod" => Some(&self.pod.name),
            "service" => self.series.label(label).or(service),
            label => self.series.label(label),
        }
    }

    fn labels(&self, service: Option<&str>) -> Labels {
        let own = self.series.labels().map(|(label, _)| label);
        let labels = own.chain([NAME, "namespace", "node", "pod", "service"]);
        labels
            .filter_map(|label| Some((label.to_owned(), self.label(label, service)?.to_owned())))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promql::{Query, Value, evaluate};
    use crate::rules::Source;
    use caravel_scrape::exposition::{Format, parse};
    use caravel_scrape::{Recorded, Windows};

    struct World {
        gathered: Gathered,
        rules: Rules,
        nodes: Vec<(&'static str, Windows)>,
    }

    impl World {
        fn new() -> Self {
            let nodes = ["n1", "n2"].map(|node| (node, Windows::new(node)));
            Self {
                gathered: Gathered::default(),
                rules: Rules::defaults(Source::Nodes),
                nodes: nodes.into(),
            }
        }

        /// A pod's page, read on a node.
        fn page(&mut self, node: usize, pod: &str, services: &[&str], now: u64, text: &str) {
            let of = Recorded {
                key: pod.into(),
                namespace: "shop".into(),
                pod: pod.into(),
                services: services.iter().map(|s| (*s).into()).collect(),
            };
            let page = parse(Format::Text, text.as_bytes(), true, 100).unwrap();
            self.nodes[node].1.record(of, now, page).unwrap();
        }

        fn round(&mut self, now: u64) {
            for (name, windows) in &mut self.nodes {
                let ask = self.gathered.ask(name, &self.rules, now);
                let answer = windows.answer(&ask, now);
                self.gathered.take(name, &ask, answer, now);
            }
        }

        fn query(&mut self, text: &str, now: u64) -> String {
            let query = Query::parse(text).unwrap();
            let Value::Vector(samples) = evaluate(&query, &self.gathered.at(now)) else {
                panic!("{text}");
            };
            let one = |s: &crate::promql::Sample| {
                let labels: Vec<&str> = s.labels.values().map(String::as_str).collect();
                format!("{} {}", labels.join(","), s.value)
            };
            samples.iter().map(one).collect::<Vec<_>>().join("; ")
        }
    }

    #[test]
    fn values_of_services_and_of_pods() {
        let mut world = World::new();
        for (now, hits) in [(15_000, 0), (30_000, 30)] {
            world.page(
                0,
                "a",
                &["all", "web"],
                now,
                &format!("hits_total {hits}\n"),
            );
            world.page(1, "b", &["all"], now, &format!("hits_total {}\n", hits * 2));
        }
        let text = "sum(irate(hits_total{namespace=\"shop\"}[1m])) by (service)";
        let wants = Query::parse(text).unwrap().wants();
        world.round(30_000);
        assert!(!world.gathered.has(&wants));
        world.gathered.want(&wants, 30_000).unwrap();
        world.round(31_000);
        assert!(world.gathered.has(&wants));
        assert_eq!(world.query(text, 31_000), "all 6; web 2");
        // Not twice because two Services choose the pod.
        assert_eq!(world.query("sum(irate(hits_total[1m]))", 31_000), " 6");
        // A server that has just begun to lead knows as much.
        let before = std::mem::take(&mut world.gathered);
        world.gathered.want(&wants, 32_000).unwrap();
        world.round(32_000);
        assert_eq!(world.query(text, 32_000), "all 6; web 2");
        assert_eq!(before.families().count(), world.gathered.families().count());
        // Node 2 is gone, then node 1 silent.
        world.gathered.retain(|node| node == "n1");
        assert_eq!(world.query(text, 32_000), "all 2; web 2");
        assert_eq!(world.query(text, 90_001), "");
        assert!(
            world
                .gathered
                .ask("n1", &world.rules, 400_000)
                .wants
                .is_empty()
        );
    }

    #[test]
    fn families_are_counted() {
        let mut world = World::new();
        world.page(0, "a", &[], 0, "x 1\ny 1\n");
        world.page(1, "b", &[], 0, "x 1\n");
        world.round(0);
        let (version, names) = (world.gathered.version(), |world: &World| {
            let mut names: Vec<String> =
                world.gathered.families().map(|f| f.name.clone()).collect();
            names.sort();
            names.join(" ")
        });
        assert_eq!(names(&world), "x y");
        world.round(1);
        assert_eq!(world.gathered.version(), version);
        world.gathered.retain(|node| node == "n2");
        assert_eq!(names(&world), "x");
        assert!(world.gathered.version() > version);
    }
}
