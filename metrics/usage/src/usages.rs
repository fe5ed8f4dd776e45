//! Holds the latest CPU and memory usage that the leader has scraped from each node.
//!
//! A [`Window`] is the usage of one node and its pods, as of one scrape. A new `Window` is built
//! beside the old one and then swapped in, so readers never wait for a node. A *rise* is a sharp
//! increase in a pod's CPU usage, which its node measures and reports between two scrapes.

use crate::decode::{self, Page, PodPoints};
use crate::history::{History, Sample};
use crate::series::{Gap, Point, Series, Usage};
use caravel_gather::{Answer, EndpointHandler, PERIOD, Unreadable};
use caravel_scrape::changes::PodRise;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A node's usage expires after this long without a response, which allows for a missed scrape.
const MAX_AGE: Duration = Duration::from_secs(40);
/// The size limit of a response, enough for about 10,000 containers.
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// How long a pod's scrapes are ignored after a rise. A rate over a shorter time would be noise.
///
/// ```text
/// 115 s   scrape   the pod is idle
/// 128 s   rise     the rate is 1 core, as the node has measured it
/// 130 s   scrape   ignored for this pod, because the rise was only 2 s ago
/// 145 s   scrape   the rate is computed over the 17 s since the rise
/// ```
const RISE_HOLD_TIME: Duration = Duration::from_secs(5);
/// The longest time that a report of a rise is assumed to be in transit.
const MAX_TRANSIT_TIME: Duration = Duration::from_secs(1);

/// The usage of all nodes and their pods.
#[derive(Default)]
pub struct Usages {
    windows: RwLock<HashMap<String, Arc<Window>>>,
    histories: RwLock<HashMap<String, History>>,
}

impl Usages {
    /// Returns a node's latest usage, or `None` if it has not responded for too long.
    #[must_use]
    pub fn of_node(&self, node: &str) -> Option<Arc<Window>> {
        let window = self.windows.read().get(node).cloned();
        window.filter(|window| window.received_at.elapsed() < MAX_AGE)
    }

    /// Applies the rises in CPU usage that a node has reported since its last scrape. The other
    /// pods keep their rates.
    pub fn apply_rises(&self, node: &str, rises: &[PodRise]) {
        let mut windows = self.windows.write();
        if rises.is_empty() {
            return;
        }
        let Some(window) = windows.get_mut(node) else {
            return;
        };
        let window = Arc::make_mut(window);
        for rise in rises {
            if let Some(position) = window.position(&rise.namespace, &rise.name) {
                window.pods[position].apply_rise(rise);
            }
        }
    }

    /// Returns the last hour's usage of a node, or of a pod (namespace, name) on it.
    #[must_use]
    pub fn history(&self, node: &str, pod: Option<(&str, &str)>) -> Vec<Sample> {
        match (self.histories.read().get(node), pod) {
            (None, _) => Vec::new(),
            (Some(history), None) => history.of_node(),
            (Some(history), Some((namespace, name))) => history.of_pod(namespace, name),
        }
    }
}

impl EndpointHandler for Usages {
    fn path(&self) -> &str {
        "/metrics/resource"
    }

    fn max_response_bytes(&self) -> usize {
        MAX_RESPONSE_BYTES
    }

    fn consume_response(&self, node: &str, answer: Answer) -> Result<(), Unreadable> {
        let response_age_ms = i64::try_from(answer.received_at.elapsed().as_millis()).unwrap_or(0);
        let received_ms = caravel_host::clock::machine_now().as_millisecond() - response_age_ms;
        let page = decode::page(&answer.body, received_ms)?;
        let previous = self.windows.read().get(node).cloned();
        let window = Window::next(previous.as_deref(), &page, &answer);
        // The history gets only the pods whose containers all have a rate.
        let pods = window.pods.iter().filter_map(|pod| {
            let usages = pod
                .containers
                .iter()
                .map(|container| container.series.usage());
            let usages = usages.collect::<Option<Vec<Usage>>>()?;
            Some((&*pod.namespace, &*pod.name, usages))
        });
        let mut histories = self.histories.write();
        let history = histories.entry(node.to_owned()).or_default();
        history.record(received_ms / 1000, window.node(), pods);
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

/// The usage of one node and its pods, as of one scrape.
#[derive(Clone, Debug)]
pub struct Window {
    /// When the request was sent.
    sent_at: Instant,
    /// When the response began to arrive.
    received_at: Instant,
    node: Option<Series>,
    /// Sorted by namespace and name.
    pods: Vec<Pod>,
}

#[derive(Clone, Debug)]
struct Pod {
    namespace: Box<str>,
    name: Box<str>,
    containers: Box<[Container]>,
    /// When the node reported a rise of this pod. It is `None` unless the pod's latest sample came
    /// from that report.
    rise_reported: Option<Instant>,
}

impl Pod {
    /// Builds the pod's state after a scrape. `points` has the new sample of each container.
    /// `since_scrape` has a lower and an upper bound on the time since the previous scrape.
    fn next(
        previous: Option<&Self>,
        points: &PodPoints<'_>,
        answer: &Answer,
        since_scrape: Option<Gap>,
    ) -> Self {
        // The new rate covers the time since the last sample, which came with a scrape or a rise.
        let mut since_sample = since_scrape;
        if let Some(previous) = previous
            && let Some(reported) = previous.rise_reported
        {
            if answer.sent_at < reported + RISE_HOLD_TIME {
                return previous.clone();
            }
            // The node took the sample up to `MAX_TRANSIT_TIME` before its report arrived.
            since_sample = Some(Gap {
                min: answer.sent_at - reported,
                max: answer.received_at - reported + MAX_TRANSIT_TIME,
            });
        }
        let containers = points.containers.iter().map(|(name, point)| {
            let previous_series = previous.and_then(|pod| pod.series_of(name));
            Container {
                name: (*name).into(),
                series: next_series(previous_series, since_sample, *point),
            }
        });
        Self {
            namespace: points.namespace.into(),
            name: points.name.into(),
            containers: containers.collect(),
            rise_reported: None,
        }
    }

    fn series_of(&self, name: &str) -> Option<&Series> {
        let container = self
            .containers
            .iter()
            .find(|container| &*container.name == name)?;
        Some(&container.series)
    }

    /// Replaces the containers' rates with those of the report. Nothing changes unless the report
    /// has a valid measurement for every container.
    fn apply_rise(&mut self, rise: &PodRise) {
        let interval = Duration::from_millis(rise.window_ms.into());
        let containers = self.containers.iter().map(|container| {
            let cpu = (rise.containers.iter()).find(|cpu| cpu.name == *container.name)?;
            let series =
                (container.series).after_measurement(rise.at, [cpu.before, cpu.after], interval)?;
            let name = container.name.clone();
            Some(Container { name, series })
        });
        if let Some(containers) = containers.collect() {
            self.containers = containers;
            self.rise_reported = Some(Instant::now());
        }
    }
}

/// Adds `point` to the `previous` series, whose last sample is `gap` older, or starts a new series.
fn next_series(previous: Option<&Series>, gap: Option<Gap>, point: Point) -> Series {
    match (previous, gap) {
        (Some(previous), Some(gap)) => Series::next(Some((previous, gap)), point, PERIOD),
        _ => Series::next(None, point, PERIOD),
    }
}

#[derive(Clone, Debug)]
struct Container {
    name: Box<str>,
    /// The container's last sample, and the usage computed from its samples.
    series: Series,
}

/// The usage of one container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContainerUsage<'a> {
    pub name: &'a str,
    pub usage: Usage,
}

impl Window {
    /// The time since the node's response.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.received_at.elapsed()
    }

    /// The usage of the whole machine, or `None` until there are two samples.
    #[must_use]
    pub fn node(&self) -> Option<Usage> {
        self.node.as_ref().and_then(Series::usage)
    }

    /// The usage of a pod's containers, sorted by name. Returns `None` until each of them has a
    /// rate.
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
        self.pods.get(self.position(namespace, name)?)
    }

    fn position(&self, namespace: &str, name: &str) -> Option<usize> {
        self.pods
            .binary_search_by(|pod| (&*pod.namespace, &*pod.name).cmp(&(namespace, name)))
            .ok()
    }

    /// Builds the window for a new response. Pods that are not in the response are dropped.
    fn next(previous: Option<&Self>, page: &Page<'_>, answer: &Answer) -> Self {
        // Each sample was taken at an unknown time during its request. A `Gap` therefore gives
        // lower and upper bounds on the time between two samples.
        let since_scrape = previous.map(|previous| Gap {
            min: answer.sent_at.duration_since(previous.received_at),
            max: answer.received_at.duration_since(previous.sent_at),
        });
        let pods = page.pods.iter().map(|points| {
            let previous_pod =
                previous.and_then(|window| window.find(points.namespace, points.name));
            Pod::next(previous_pod, points, answer, since_scrape)
        });
        let previous_node = previous.and_then(|window| window.node.as_ref());
        Self {
            sent_at: answer.sent_at,
            received_at: answer.received_at,
            pods: pods.collect(),
            node: page
                .node
                .map(|point| next_series(previous_node, since_scrape, point)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the response of a node that uses 250 millicores, at `at` milliseconds. `containers`
    /// are the names and CPU seconds of the containers of the pod `n/p`.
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
    async fn a_reported_rise_counts_at_once_and_the_next_scrape_does_not_dilute_it() {
        let (usages, start) = (Usages::default(), Instant::now());
        let wait = |seconds| tokio::time::sleep_until(start + Duration::from_secs(seconds));
        let millicores = || {
            let window = usages.of_node("a").unwrap();
            window.pod("n", "p").unwrap()[0].usage.cpu_nanos / 1_000_000
        };
        let scrape = async |seconds: u64, cpu| {
            wait(seconds).await;
            let (sent_at, received_at) = (Instant::now(), Instant::now());
            let body = page(1000 * seconds as i64, &[("x", cpu)]).into();
            usages
                .consume_response(
                    "a",
                    Answer {
                        body,
                        sent_at,
                        received_at,
                    },
                )
                .unwrap();
        };
        // Reports a rise whose counter went from `before` to `after` CPU seconds within one second,
        // and returns the pod's millicores afterwards.
        let rise = |node, seconds: i64, before: u64, after: u64| {
            let cpu = caravel_scrape::changes::ContainerCpu {
                name: "x".into(),
                before: before * 1_000_000_000,
                after: after * 1_000_000_000,
            };
            let rise = PodRise {
                namespace: "n".into(),
                name: "p".into(),
                at: 1000 * seconds,
                window_ms: 1000,
                containers: vec![cpu],
            };
            usages.apply_rises(node, &[rise]);
            millicores()
        };
        scrape(100, 1.0).await;
        scrape(115, 1.0).await;
        wait(128).await;
        // The pod runs on the node `a`. The first three reports are ignored.
        assert_eq!(rise("b", 128, 2, 3), 0, "reported by another node");
        assert_eq!(rise("a", 114, 2, 3), 0, "older than the scrape");
        assert_eq!(rise("a", 128, 3, 2), 0, "a counter that fell");
        assert_eq!(rise("a", 128, 2, 3), 1000);
        // This scrape is within `RISE_HOLD_TIME`, and is ignored for the pod.
        scrape(130, 5.0).await;
        assert_eq!(millicores(), 1000);
        // The counter has grown by 17 s in the 17 s since the rise.
        scrape(145, 20.0).await;
        assert_eq!(millicores(), 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_has_usage_once_all_its_containers_were_scraped_twice() {
        let usages = Usages::default();
        let start = Instant::now();
        // Scrapes the node at `seconds`, and returns the millicores of the node and of each
        // container.
        let scrape = async |seconds: u64, containers: &[(&str, f64)]| {
            tokio::time::sleep_until(start + Duration::from_secs(seconds)).await;
            let now = Instant::now();
            let answer = Answer {
                body: page(1000 * seconds as i64, containers).into(),
                sent_at: now,
                received_at: now,
            };
            usages.consume_response("a", answer).unwrap();
            let window = usages.of_node("a").unwrap();
            let pod = window.pod("n", "p").map(|containers| {
                let each = containers.iter();
                each.map(|container| {
                    format!(
                        "{}={}",
                        container.name,
                        container.usage.cpu_nanos / 1_000_000
                    )
                })
                .collect::<Vec<_>>()
                .join(" ")
            });
            (window.node().map(|node| node.cpu_nanos / 1_000_000), pod)
        };
        let some = |text: &str| Some(text.to_owned());
        // A rate needs two scrapes. `x` then has used 1 CPU second in 10 s, which is 100
        // millicores.
        assert_eq!(scrape(100, &[("x", 1.0)]).await, (None, None));
        assert_eq!(scrape(110, &[("x", 2.0)]).await, (Some(250), some("x=100")));
        // The new container `y` has no rate yet, so the whole pod has none.
        let both = [("x", 3.0), ("y", 1.0)];
        assert_eq!(scrape(120, &both).await, (Some(250), None));
        let both = [("x", 3.0), ("y", 6.0)];
        assert_eq!(scrape(130, &both).await, (Some(250), some("x=0 y=500")));
        assert_eq!(scrape(140, &[]).await, (Some(250), None));
        tokio::time::advance(MAX_AGE).await;
        assert!(usages.of_node("a").is_none());
        assert!(usages.of_node("b").is_none());
    }
}
