//! What nodes told of their pods' series, as the server that leads has it: the newest answer of each node, nothing older.
//!
//! Every table is divided by namespace, and an answer is checked against the pods that the API has on its node. Time is
//! whatever clock the caller counts milliseconds on.

mod families;
mod lookup;
mod pods;
mod wants;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use caravel_scrape::Series;
use caravel_scrape::wire::{Answer, Monitored, PodSeries, SeriesRequest, Want};

use crate::Rules;
pub(crate) use families::Families;
pub use pods::Inventory;
pub use wants::TooMany;

/// A pod that was not read for this long says nothing any more: three pages are missing.
const STALE_MS: u64 = 60_000;
/// The values of one namespace, from all nodes.
const MOST_BYTES: usize = 128 << 20;

#[derive(Debug, Default)]
pub struct Gathered {
    nodes: HashMap<String, Node>,
    pub(crate) families: Families,
    wants: wants::Subscriptions,
    /// The sum of all nodes' [`Node::bytes`].
    bytes: HashMap<String, usize>,
    /// The pages that monitors select, by node.
    pub(crate) monitored: HashMap<String, Vec<Monitored>>,
}

#[derive(Debug, Default)]
struct Node {
    known: u64,
    pods: pods::Pods,
    /// The [`Question::serial`] of its last round; none before its first answer.
    serial: Option<u64>,
    heard: u64,
    /// By the series' name, then by namespace.
    series: HashMap<String, HashMap<String, Vec<Kept>>>,
    /// The memory of `series`, by namespace.
    bytes: HashMap<String, usize>,
    /// Wanted series that are missing from `series`, wholly or in part.
    omitted: HashSet<Want>,
}

/// One request to a node.
#[derive(Debug, Default)]
pub struct Question {
    pub ask: SeriesRequest,
    /// It covers every want up to this one.
    serial: u64,
    /// But for these, which did not fit.
    omitted: Vec<Want>,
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
    /// The question for one node. It names only series of namespaces that have pods there.
    pub fn ask(
        &mut self,
        name: &str,
        rules: &Rules,
        cluster: &dyn Inventory,
        now: u64,
    ) -> Question {
        let node = self.nodes.entry(name.to_owned()).or_default();
        node.pods.refresh(cluster, name, now);
        self.wants.expire(now);
        let (wants, omitted) = self
            .wants
            .of_node(|namespace| node.pods.has_any_in(namespace));
        let selectors = rules.selectors().into_iter();
        let ask = SeriesRequest {
            keep_ms: rules.range_ms,
            wants,
            selectors: selectors.map(|(_, selector)| selector.into()).collect(),
            known: node.known,
            monitored: self.monitored.get(name).cloned().unwrap_or_default(),
        };
        let serial = self.wants.serial();
        Question {
            ask,
            serial,
            omitted,
        }
    }

    /// Notes what a query needs, on the account of the namespace that it is for. Returns a serial for [`Self::has`].
    ///
    /// # Errors
    /// When that namespace uses too many other series.
    pub fn want(&mut self, namespace: &str, wants: &[Want], now: u64) -> Result<u64, TooMany> {
        self.wants.add(namespace, wants, now)
    }

    /// Whether every node was asked for the wants up to `serial`.
    pub fn has(&self, serial: u64) -> bool {
        let mut asked = self.nodes.values().filter_map(|node| node.serial);
        asked.all(|asked| asked >= serial)
    }

    /// Whether some node has more of this series than is here.
    pub fn is_partial(&self, want: &Want, now: u64) -> bool {
        let mut fresh = self
            .nodes
            .values()
            .filter(|node| node.heard + STALE_MS >= now);
        fresh.any(|node| match want.namespace.as_str() {
            "" => node
                .omitted
                .iter()
                .any(|omitted| omitted.series == want.series),
            _ => node.omitted.contains(want),
        })
    }

    /// A node did not answer. What it told before is good until it is too old.
    pub fn missed(&mut self, name: &str, question: &Question) {
        if let Some(serial) = self
            .nodes
            .get_mut(name)
            .and_then(|node| node.serial.as_mut())
        {
            *serial = question.serial;
        }
    }

    /// Takes a node's answer, received at `now`.
    pub fn take(
        &mut self,
        name: &str,
        question: Question,
        answer: Answer,
        cluster: &dyn Inventory,
        now: u64,
    ) {
        let mut node = self.remove(name);
        node.pods.refresh(cluster, name, now);
        (node.serial, node.heard) = (Some(question.serial), now);
        let own = answer
            .omitted
            .into_iter()
            .filter(|want| node.pods.has_any_in(&want.namespace));
        node.omitted = own.chain(question.omitted).collect();
        for pod in answer.pods {
            if let Some(pod) = node.pods.verified(pod, cluster, now) {
                self.keep(name, &mut node, pod);
            }
        }
        if answer.known != node.known {
            let is_complete = self.families.replace(name, answer.families, &node.pods);
            // Otherwise the list is sent again, and fits once there is room.
            node.known = if is_complete { answer.known } else { 0 };
        }
        self.nodes.insert(name.to_owned(), node);
    }

    /// Forgets a node that is gone.
    pub fn forget(&mut self, name: &str) {
        let node = self.remove(name);
        self.families.replace(name, Vec::new(), &node.pods);
    }

    /// Takes a node out, without its values.
    fn remove(&mut self, name: &str) -> Node {
        let mut node = self.nodes.remove(name).unwrap_or_default();
        node.series = HashMap::new();
        for (namespace, bytes) in node.bytes.drain() {
            let left = self.bytes.remove(&namespace).unwrap_or(0) - bytes;
            self.bytes.extend((left > 0).then_some((namespace, left)));
        }
        node
    }

    fn keep(&mut self, name: &str, node: &mut Node, pod: PodSeries) {
        let times = pod
            .ages_ms
            .iter()
            .map(|age| node.heard.saturating_sub(u64::from(*age)));
        let of = Arc::new(Pod {
            node: name.to_owned(),
            namespace: pod.namespace,
            name: pod.pod,
            services: pod.services,
            times: times.collect(),
        });
        let used = self.bytes.get(&of.namespace).copied().unwrap_or(0);
        let mut added = 0;
        for one in pod
            .series
            .into_iter()
            .filter(|one| one.values.len() == of.times.len())
        {
            // A copy, or it would keep the whole answer in memory.
            let Some(series) = Series::from_wire(one.series.to_vec().into()) else {
                continue;
            };
            let (name, namespace) = (series.name().to_owned(), of.namespace.clone());
            let size = series.size() + 8 * one.values.len() + size_of::<Kept>();
            if used + added + size > MOST_BYTES {
                node.omitted.insert(Want {
                    series: name,
                    namespace,
                });
                continue;
            }
            added += size;
            let (pod, values) = (of.clone(), one.values);
            let kept = node
                .series
                .entry(name)
                .or_default()
                .entry(namespace)
                .or_default();
            kept.push(Kept {
                pod,
                series,
                values,
            });
        }
        if added > 0 {
            *node.bytes.entry(of.namespace.clone()).or_default() += added;
            self.bytes.insert(of.namespace.clone(), used + added);
        }
    }
}

#[cfg(test)]
mod tests;
