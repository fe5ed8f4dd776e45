//! `/metrics/resource`: CPU and memory usage for the `metrics.k8s.io` API and for Prometheus, under
//! upstream's names (`pkg/kubelet/metrics/collectors`). Each sample has the timestamp at which it
//! was read, because scrapers compute rates from the timestamps.

use std::fmt::{Display, Write};

use caravel_exporter::text::family;
use http::{Response, StatusCode};
use jiff::Timestamp;

use super::cadvisor::{pod_labels, seconds};
use super::usage::{MachineStats, PodStats, StatsScope, machine, pods};
use crate::message::{Body, respond};
use crate::state::State;

pub(crate) async fn serve(state: &State) -> Response<Body> {
    let pod_stats = pods(state, StatsScope::Counters).await;
    let text = render(&pod_stats, &machine(state));
    respond(StatusCode::OK, caravel_exporter::TEXT, text)
}

/// A metric family, which is all samples with one name.
#[derive(Clone, Copy)]
struct Family {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
}

const NO_LABELS: &str = "";

const CONTAINER_CPU: Family = Family {
    name: "container_cpu_usage_seconds_total",
    kind: "counter",
    help: "Cumulative cpu time consumed by the container in core-seconds",
};
const CONTAINER_MEMORY: Family = Family {
    name: "container_memory_working_set_bytes",
    kind: "gauge",
    help: "Current working set of the container in bytes",
};
const CONTAINER_START: Family = Family {
    name: "container_start_time_seconds",
    kind: "gauge",
    help: "Start time of the container since unix epoch in seconds",
};
const NODE_CPU: Family = Family {
    name: "node_cpu_usage_seconds_total",
    kind: "counter",
    help: "Cumulative cpu time consumed by the node in core-seconds",
};
const NODE_MEMORY: Family = Family {
    name: "node_memory_working_set_bytes",
    kind: "gauge",
    help: "Current working set of the node in bytes",
};
const POD_CPU: Family = Family {
    name: "pod_cpu_usage_seconds_total",
    kind: "counter",
    help: "Cumulative cpu time consumed by the pod in core-seconds",
};
const POD_MEMORY: Family = Family {
    name: "pod_memory_working_set_bytes",
    kind: "gauge",
    help: "Current working set of the pod in bytes",
};
const ERRORS: Family = Family {
    name: "resource_scrape_error",
    kind: "gauge",
    help: "1 if there was an error while getting container metrics, 0 otherwise",
};

fn render(pods: &[PodStats], machine: &MachineStats) -> String {
    let mut text = Text(String::with_capacity(4096 + pods.len() * 1024));
    let containers = || {
        pods.iter().flat_map(|pod| {
            let pod_labels_text = pod_labels(pod);
            pod.containers.iter().map(move |container| {
                let labels = format!("{{container=\"{}\",{pod_labels_text}}}", container.name);
                (labels, container)
            })
        })
    };
    text.header(CONTAINER_CPU);
    for (labels, container) in containers() {
        text.sample(
            CONTAINER_CPU,
            &labels,
            seconds(container.stats.cpu_nanos),
            container.at,
        );
    }
    text.header(CONTAINER_MEMORY);
    for (labels, container) in containers() {
        let bytes = container.stats.memory_working_set;
        text.sample(CONTAINER_MEMORY, &labels, bytes, container.at);
    }
    text.header(CONTAINER_START);
    for (labels, container) in containers() {
        if let Some(started) = container.started {
            let nanos = u64::try_from(started.as_nanosecond()).unwrap_or(0);
            text.sample_without_time(CONTAINER_START, &labels, seconds(nanos));
        }
    }
    text.header(NODE_CPU);
    text.sample(NODE_CPU, NO_LABELS, seconds(machine.cpu_nanos), machine.at);
    text.header(NODE_MEMORY);
    text.sample(NODE_MEMORY, NO_LABELS, machine.working_set(), machine.at);
    text.header(POD_CPU);
    for pod in pods {
        let labels = format!("{{{}}}", pod_labels(pod));
        text.sample(POD_CPU, &labels, seconds(pod.stats.cpu_nanos), pod.at);
    }
    text.header(POD_MEMORY);
    for pod in pods {
        let labels = format!("{{{}}}", pod_labels(pod));
        text.sample(POD_MEMORY, &labels, pod.stats.memory_working_set, pod.at);
    }
    text.header(ERRORS);
    // This gauge always reports that there was no error.
    text.sample_without_time(ERRORS, NO_LABELS, 0);
    text.0
}

/// Metrics in Prometheus's text format.
struct Text(String);

impl Text {
    /// Writes the `HELP` and `TYPE` lines that precede a family's samples.
    fn header(&mut self, Family { name, kind, help }: Family) {
        family(&mut self.0, name, kind, format_args!("[STABLE] {help}"));
    }

    fn sample(
        &mut self,
        Family { name, .. }: Family,
        labels: &str,
        value: impl Display,
        at: Timestamp,
    ) {
        let _ = writeln!(self.0, "{name}{labels} {value} {}", at.as_millisecond());
    }

    fn sample_without_time(
        &mut self,
        Family { name, .. }: Family,
        labels: &str,
        value: impl Display,
    ) {
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::usage::ContainerStats;
    use caravel_runtime::Stats;

    #[test]
    fn samples_have_timestamps() {
        let at = |millis| Timestamp::from_millisecond(millis).unwrap();
        let pod = serde_json::json!({"metadata": {"namespace": "a", "name": "p"}});
        let view = caravel_node_state::pods::PodView {
            pod: std::sync::Arc::new(serde_json::from_value(pod).unwrap()),
            ..caravel_node_state::pods::PodView::default()
        };
        let pod = PodStats {
            view: std::sync::Arc::new(view),
            containers: vec![ContainerStats {
                name: "c".into(),
                started: Some(at(1500)),
                at: at(2001),
                stats: Stats {
                    cpu_nanos: 2_500_000_000,
                    memory_working_set: 7,
                    ..Stats::default()
                },
                ..ContainerStats::default()
            }],
            ..PodStats::default()
        };
        let machine = MachineStats {
            at: at(3000),
            cpu_nanos: 1,
            ..MachineStats::default()
        };
        let text = render(&[pod], &machine);
        for line in [
            "# TYPE container_memory_working_set_bytes gauge\n",
            "container_cpu_usage_seconds_total{container=\"c\",namespace=\"a\",pod=\"p\"} 2.500000000 2001\n",
            "container_memory_working_set_bytes{container=\"c\",namespace=\"a\",pod=\"p\"} 7 2001\n",
            "container_start_time_seconds{container=\"c\",namespace=\"a\",pod=\"p\"} 1.500000000\n",
            "node_cpu_usage_seconds_total 0.000000001 3000\n",
            "pod_memory_working_set_bytes{namespace=\"a\",pod=\"p\"} 0 0\n",
            "resource_scrape_error 0\n",
        ] {
            assert!(text.contains(line), "{line}{text}");
        }
    }
}
