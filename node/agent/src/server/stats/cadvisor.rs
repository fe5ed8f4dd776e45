//! `/metrics/cadvisor`: containers' counters under cAdvisor's names, those that dashboards and adapters use.

use std::fmt::Write;

use http::{Response, StatusCode};

use super::network_use::{INTERFACE, NetworkUse};
use super::usage::{ContainerUse, Look, PodUse, pods};
use crate::server::{Body, State};

pub(crate) async fn answer(state: &State) -> Response<Body> {
    let mut page = render(&pods(state, Look::Everything).await);
    let machine = crate::machine::Machine::read(&state.places.disk);
    for (name, help, value) in [
        (
            "machine_cpu_cores",
            "Logical CPU cores.",
            machine.cpu_milli / 1000,
        ),
        ("machine_memory_bytes", "Installed memory.", machine.memory),
    ] {
        let _ = writeln!(
            page,
            "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}"
        );
    }
    crate::server::answer(StatusCode::OK, caravel_exporter::TEXT, page)
}

type Of<T> = fn(&T) -> String;

/// name, kind, help, value
const CONTAINER: &[(&str, &str, &str, Of<ContainerUse>)] = &[
    (
        "container_cpu_usage_seconds_total",
        "counter",
        "Cumulative cpu time consumed in seconds.",
        |one| seconds(one.stats.cpu_nanos),
    ),
    (
        "container_memory_usage_bytes",
        "gauge",
        "Current memory usage in bytes, including all memory.",
        |one| one.stats.memory_usage.to_string(),
    ),
    (
        "container_memory_working_set_bytes",
        "gauge",
        "Current working set in bytes.",
        |one| one.stats.memory_working_set.to_string(),
    ),
    (
        "container_memory_rss",
        "gauge",
        "Size of RSS in bytes.",
        |one| one.stats.memory_rss.to_string(),
    ),
    (
        "container_memory_cache",
        "gauge",
        "Bytes of page cache.",
        |one| one.stats.memory_cache.to_string(),
    ),
    ("container_memory_swap", "gauge", "Bytes in swap.", |one| {
        one.stats.memory_swap.to_string()
    }),
    (
        "container_fs_reads_total",
        "counter",
        "Reads from all block devices.",
        |one| one.stats.reads.to_string(),
    ),
    (
        "container_fs_reads_bytes_total",
        "counter",
        "Bytes read from all block devices.",
        |one| one.stats.read_bytes.to_string(),
    ),
    (
        "container_fs_writes_total",
        "counter",
        "Writes to all block devices.",
        |one| one.stats.writes.to_string(),
    ),
    (
        "container_fs_writes_bytes_total",
        "counter",
        "Bytes written to all block devices.",
        |one| one.stats.written_bytes.to_string(),
    ),
    (
        "container_cpu_cfs_periods_total",
        "counter",
        "Periods of the CPU limit that have passed.",
        |one| one.stats.cpu_periods.to_string(),
    ),
    (
        "container_cpu_cfs_throttled_periods_total",
        "counter",
        "Periods in which the container was throttled.",
        |one| one.stats.throttled_periods.to_string(),
    ),
    (
        "container_cpu_cfs_throttled_seconds_total",
        "counter",
        "Time for which the container was throttled.",
        |one| seconds(one.stats.throttled_nanos),
    ),
    (
        "container_start_time_seconds",
        "gauge",
        "When the container started, in Unix time.",
        |one| one.started.unwrap_or_default().as_second().to_string(),
    ),
    (
        "container_last_seen",
        "gauge",
        "When the container was last seen, in Unix time.",
        |one| one.at.as_second().to_string(),
    ),
    (
        "container_processes",
        "gauge",
        "Number of processes running inside the container.",
        |one| one.stats.pids.to_string(),
    ),
    (
        "container_spec_memory_limit_bytes",
        "gauge",
        "Memory limit for the container.",
        |one| one.stats.memory_limit.unwrap_or(0).to_string(),
    ),
    (
        "container_fs_usage_bytes",
        "gauge",
        "Number of bytes that are consumed by the container on this filesystem.",
        |one| one.written.bytes.to_string(),
    ),
];

const NETWORK: &[(&str, &str, Of<NetworkUse>)] = &[
    (
        "container_network_receive_bytes_total",
        "Cumulative count of bytes received",
        |network| network.receive_bytes.to_string(),
    ),
    (
        "container_network_receive_packets_total",
        "Cumulative count of packets received",
        |network| network.receive_packets.to_string(),
    ),
    (
        "container_network_receive_errors_total",
        "Cumulative count of errors encountered while receiving",
        |network| network.receive_errors.to_string(),
    ),
    (
        "container_network_transmit_bytes_total",
        "Cumulative count of bytes transmitted",
        |network| network.transmit_bytes.to_string(),
    ),
    (
        "container_network_transmit_packets_total",
        "Cumulative count of packets transmitted",
        |network| network.transmit_packets.to_string(),
    ),
    (
        "container_network_transmit_errors_total",
        "Cumulative count of errors encountered while transmitting",
        |network| network.transmit_errors.to_string(),
    ),
    (
        "container_network_receive_packets_dropped_total",
        "Cumulative count of packets dropped while receiving",
        |network| network.receive_dropped.to_string(),
    ),
    (
        "container_network_transmit_packets_dropped_total",
        "Cumulative count of packets dropped while transmitting",
        |network| network.transmit_dropped.to_string(),
    ),
];

pub(crate) fn seconds(nanos: u64) -> String {
    format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
}

fn render(pods: &[PodUse]) -> String {
    let mut out = String::new();
    for (name, kind, help, value) in CONTAINER {
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        let cpu = if *name == "container_cpu_usage_seconds_total" {
            "cpu=\"total\","
        } else {
            ""
        };
        for pod in pods {
            let of = pod_labels(pod);
            for one in &pod.containers {
                let (container, id) = (&one.name, &one.id);
                let image = image(pod, container);
                let _ = writeln!(
                    out,
                    "{name}{{container=\"{container}\",{cpu}id=\"{id}\",image=\"{image}\",name=\"{id}\",{of}}} {}",
                    value(one)
                );
            }
        }
    }
    for (name, help, value) in NETWORK {
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} counter");
        for pod in pods {
            if let Some(network) = &pod.network {
                // Dashboards ask for `image!=""`, which elsewhere is that of the pause container.
                let _ = writeln!(
                    out,
                    "{name}{{image=\"sandbox\",interface=\"{INTERFACE}\",{}}} {}",
                    pod_labels(pod),
                    value(network)
                );
            }
        }
    }
    out
}

pub(crate) fn pod_labels(pod: &PodUse) -> String {
    let meta = &pod.view.pod.metadata;
    format!(
        "namespace=\"{}\",pod=\"{}\"",
        meta.namespace.as_deref().unwrap_or_default(),
        meta.name.as_deref().unwrap_or_default()
    )
}

fn image(pod: &PodUse, container: &str) -> String {
    let spec = pod.view.pod.spec.as_ref();
    let found = spec.and_then(|spec| {
        spec.containers
            .iter()
            .find(|c| c.name == container)?
            .image
            .as_deref()
    });
    // The only label whose value a user writes freely.
    found
        .unwrap_or_default()
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_runtime::Stats;

    #[test]
    fn text() {
        let pod = serde_json::json!({"metadata": {"namespace": "a", "name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let view = crate::PodView {
            pod: std::sync::Arc::new(serde_json::from_value(pod).unwrap()),
            ..crate::PodView::default()
        };
        let stats = Stats {
            cpu_nanos: 2_500_000_000,
            ..Stats::default()
        };
        let pod = PodUse {
            view: std::sync::Arc::new(view),
            containers: vec![ContainerUse {
                name: "c".into(),
                id: "id1".into(),
                stats,
                ..ContainerUse::default()
            }],
            network: Some(NetworkUse {
                receive_bytes: 9,
                ..NetworkUse::default()
            }),
            ..PodUse::default()
        };
        let text = render(&[pod]);
        for line in [
            "container_cpu_usage_seconds_total{container=\"c\",cpu=\"total\",id=\"id1\",image=\"i\",name=\"id1\",namespace=\"a\",pod=\"p\"} 2.500000000\n",
            "container_network_receive_bytes_total{image=\"sandbox\",interface=\"eth0\",namespace=\"a\",pod=\"p\"} 9\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
