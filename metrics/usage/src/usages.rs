//! What every node told last. A new window is made beside the old one and takes its place at once: readers never wait for a node.

use crate::decode::{self, Page};
use crate::history::{History, Sample};
use crate::series::{Gap, Point, Series, Usage};
use caravel_gather::{Answer, PERIOD, Reading, Unreadable};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A node that is silent for longer has nothing to say: two rounds may fail.
const KEPT: Duration = Duration::from_secs(40);
/// The longest page: some 10,000 containers.
const MOST: usize = 4 * 1024 * 1024;

/// Of all nodes.
#[derive(Default)]
pub struct Usages {
    windows: RwLock<HashMap<String, Arc<Window>>>,
    histories: RwLock<HashMap<String, History>>,
}

impl Usages {
    /// What is known of a node; none where it was silent for too long.
    #[must_use]
    pub fn of_node(&self, node: &str) -> Option<Arc<Window>> {
        let window = self.windows.read().get(node).cloned();
        window.filter(|window| window.heard.elapsed() < KEPT)
    }

    /// The last hour of a node, or of a pod (namespace, name) on it.
    #[must_use]
    pub fn history(&self, node: &str, pod: Option<(&str, &str)>) -> Vec<Sample> {
        match (self.histories.read().get(node), pod) {
            (None, _) => Vec::new(),
            (Some(history), None) => history.of_node(),
            (Some(history), Some((namespace, name))) => history.of_pod(namespace, name),
        }
    }
}

impl Reading for Usages {
    fn path(&self) -> &str {
        "/metrics/resource"
    }

    fn most(&self) -> usize {
        MOST
    }

    fn take(&self, node: &str, answer: Answer) -> Result<(), Unreadable> {
        let heard_ago = i64::try_from(answer.heard.elapsed().as_millis()).unwrap_or(0);
        let now = jiff::Timestamp::now().as_millisecond() - heard_ago;
        let page = decode::page(&answer.body, now)?;
        let before = self.windows.read().get(node).cloned();
        let window = Window::next(before.as_deref(), &page, &answer);
        let pods = window.pods.iter().filter_map(|pod| {
            let usages = pod.containers.iter().map(|it| it.series.usage());
            Some((&*pod.namespace, &*pod.name, usages.collect::<Option<_>>()?))
        });
        let mut histories = self.histories.write();
        let history = histories.entry(node.to_owned()).or_default();
        history.record(now / 1000, window.node(), pods);
        drop(histories);
        self.windows
            .write()
            .insert(node.to_owned(), Arc::new(window));
        Ok(())
    }

    fn missed(&self, _: &str) {}

    fn forget(&self, node: &str) {
        self.windows.write().remove(node);
        self.histories.write().remove(node);
    }
}

/// What one node told, at one time.
#[derive(Debug)]
pub struct Window {
    asked: Instant,
    heard: Instant,
    node: Option<Series>,
    /// In order of namespace and name.
    pods: Vec<Pod>,
}

#[derive(Debug)]
struct Pod {
    namespace: Box<str>,
    name: Box<str>,
    containers: Box<[Container]>,
}

#[derive(Debug)]
struct Container {
    name: Box<str>,
    series: Series,
}

/// A container of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContainerUsage<'a> {
    pub name: &'a str,
    pub usage: Usage,
}

impl Window {
    /// How long ago the node told it.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.heard.elapsed()
    }

    /// What the whole machine uses; none before there were two samples.
    #[must_use]
    pub fn node(&self) -> Option<Usage> {
        self.node.as_ref().and_then(Series::usage)
    }

    /// A pod's containers in order of names; none until each of them has a rate.
    #[must_use]
    pub fn pod(&self, namespace: &str, name: &str) -> Option<Vec<ContainerUsage<'_>>> {
        let pod = self.find(namespace, name)?;
        let containers = pod.containers.iter().map(|container| {
            Some(ContainerUsage {
                name: &container.name,
                usage: container.series.usage()?,
            })
        });
        containers.collect()
    }

    fn find(&self, namespace: &str, name: &str) -> Option<&Pod> {
        let place = self
            .pods
            .binary_search_by(|pod| (&*pod.namespace, &*pod.name).cmp(&(namespace, name)));
        self.pods.get(place.ok()?)
    }

    /// The window after one more answer. What the node no longer tells of is gone.
    fn next(before: Option<&Self>, page: &Page<'_>, answer: &Answer) -> Self {
        let gap = before.map(|before| Gap {
            least: answer.asked.duration_since(before.heard),
            most: answer.heard.duration_since(before.asked),
        });
        let next = |last: Option<&Series>, point: Point| Series::next(last.zip(gap), point, PERIOD);
        let pods = page.pods.iter().map(|pod| {
            let old = before.and_then(|before| before.find(pod.namespace, pod.name));
            let containers = pod.containers.iter().map(|(name, point)| {
                let old = old.map_or(&[][..], |old| &old.containers);
                let old = old.iter().find(|old| &*old.name == *name);
                Container {
                    name: (*name).into(),
                    series: next(old.map(|old| &old.series), *point),
                }
            });
            Pod {
                namespace: pod.namespace.into(),
                name: pod.name.into(),
                containers: containers.collect(),
            }
        });
        Self {
            asked: answer.asked,
            heard: answer.heard,
            pods: pods.collect(),
            node: page
                .node
                .map(|point| next(before.and_then(|before| before.node.as_ref()), point)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(at: i64, containers: &[(&str, f64)]) -> String {
        let mut text = format!(
            "node_cpu_usage_seconds_total {} {at}\nnode_memory_working_set_bytes 9 {at}\n",
            at as f64 / 4000.0
        );
        for (name, cpu) in containers {
            let labels = format!("{{container=\"{name}\",namespace=\"n\",pod=\"p\"}}");
            text += &format!("container_cpu_usage_seconds_total{labels} {cpu} {at}\n");
            text += &format!("container_memory_working_set_bytes{labels} 4096 {at}\n");
        }
        text
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_is_known_once_all_of_it_was_seen_twice() {
        let usages = Usages::default();
        let start = Instant::now();
        let say = async |seconds: u64, containers: &[(&str, f64)]| {
            tokio::time::sleep_until(start + Duration::from_secs(seconds)).await;
            let now = Instant::now();
            let answer = Answer {
                body: page(1000 * seconds as i64, containers).into(),
                asked: now,
                heard: now,
            };
            usages.take("a", answer).unwrap();
            let window = usages.of_node("a").unwrap();
            let pod = window.pod("n", "p").map(|containers| {
                let each = containers.iter();
                each.map(|one| format!("{}={}", one.name, one.usage.cpu_nanos / 1_000_000))
                    .collect::<Vec<_>>()
                    .join(" ")
            });
            (window.node().map(|node| node.cpu_nanos / 1_000_000), pod)
        };
        let known = |text: &str| Some(text.to_owned());
        assert_eq!(say(100, &[("x", 1.0)]).await, (None, None));
        assert_eq!(say(110, &[("x", 2.0)]).await, (Some(250), known("x=100")));
        let both = [("x", 3.0), ("y", 1.0)];
        assert_eq!(say(120, &both).await, (Some(250), None));
        let both = [("x", 3.0), ("y", 6.0)];
        assert_eq!(say(130, &both).await, (Some(250), known("x=0 y=500")));
        assert_eq!(say(140, &[]).await, (Some(250), None));
        tokio::time::advance(KEPT).await;
        assert!(usages.of_node("a").is_none());
        assert!(usages.of_node("b").is_none());
    }
}
