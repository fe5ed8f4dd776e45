//! `/metrics/cadvisor`: the counters of containers, pods, the cgroups above them and the machine,
//! with cAdvisor's names and labels.
//!
//! The label `id` is the cgroup's path. As upstream, a pod's series include its containers' usage,
//! and have an empty label `container`. A sum must filter on that label to avoid counting twice.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use caravel_api::ObjectMetaExt;
use caravel_exporter::text::{family, labels};
use caravel_node_state::machine::Machine;
use caravel_runtime::Stats;
use caravel_runtime::cgroup::details::{Details, DeviceIo};
use http::{Response, StatusCode};
use jiff::Timestamp;

use super::disks::FileSystem;
use super::network_use::Interfaces;
use super::node_use::{self, NodeStats};
use super::usage::{ContainerStats, PodStats, StatsScope, booted, pods};
use super::walks::MAX_WAIT;
use crate::message::{Body, respond};
use crate::state::State;

/// The name, type and help of each metric family. If cAdvisor's name breaks the naming rules for
/// the metric's type, such as a gauge that ends in `_total`, the type is `untyped`, so that
/// `promtool` accepts it.
const FAMILIES: &str = include_str!("cadvisor.tsv");

pub(crate) async fn serve(state: &State) -> Response<Body> {
    // Read all of the pods' statistics, but wait at most `MAX_WAIT` for the sizes of writable
    // layers.
    let pods = pods(
        state,
        StatsScope::Everything(tokio::time::Instant::now() + MAX_WAIT),
    )
    .await;
    let node = node_use::read(state).await;
    let disk = state.paths.kubelet.clone();
    let machine = state.machine.clone();
    let text = caravel_host::spawn_blocking(move || {
        let mut exposition = Exposition::new(&node);
        exposition.node();
        exposition.machine(
            &machine.read(&disk),
            &node_use::read_or_empty("/proc/cpuinfo"),
        );
        for pod in &pods {
            exposition.pod(pod);
        }
        exposition.text()
    });
    respond(StatusCode::OK, caravel_exporter::TEXT, text.await)
}

pub(crate) fn seconds(nanos: u64) -> String {
    format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
}

pub(crate) fn pod_labels(pod: &PodStats) -> String {
    let meta = &pod.view.pod.metadata;
    format!("namespace=\"{}\",pod=\"{}\"", meta.namespace(), meta.name())
}

/// The values of the labels that identify a container.
#[derive(Clone, Copy)]
struct ContainerLabels<'a> {
    container: &'a str,
    image: &'a str,
    /// cAdvisor puts the container's ID in this label.
    name: &'a str,
}

const NO_CONTAINER: ContainerLabels<'static> = ContainerLabels {
    container: "",
    image: "",
    name: "",
};

/// Builds the response. The statistics come cgroup by cgroup, but the text format needs all samples
/// of a metric family together. So the response is built in three steps:
///
/// 1. `select_cgroup` sets the labels of one cgroup.
/// 2. `put` and `put_with` add lines with those labels to `samples`. For example,
///    `put("threads", 3)` adds `container_threads{container="c",id="/podu/id1",...} 3`.
/// 3. After all cgroups, `text` joins the families in the order of `FAMILIES`.
struct Exposition<'a> {
    node: &'a NodeStats,
    /// The labels of the cgroup whose samples are being added.
    current_labels: String,
    /// The lines of each family.
    samples: BTreeMap<String, String>,
}

impl<'a> Exposition<'a> {
    fn new(node: &'a NodeStats) -> Self {
        Self {
            node,
            current_labels: String::new(),
            samples: BTreeMap::new(),
        }
    }

    fn text(mut self) -> String {
        let mut text = String::new();
        for line in FAMILIES.lines() {
            if let [name, kind, help] = Vec::from_iter(line.split('\t'))[..]
                && let Some(samples) = self.samples.remove(name)
            {
                family(&mut text, name, kind, help);
                text += &samples;
            }
        }
        debug_assert!(
            self.samples.is_empty(),
            "not in cadvisor.tsv: {:?}",
            self.samples.keys()
        );
        text
    }

    /// Adds one line. Every label in `current_labels` and `extra_labels` has a leading comma, as in
    /// `,cpu="total"`, so the two can be concatenated. The function `labels` builds this form.
    fn sample(&mut self, name: String, extra_labels: &str, value: impl Display) {
        let all = format!("{}{extra_labels}", self.current_labels);
        let line = format!("{name}{{{}}} {value}\n", all.trim_start_matches(','));
        self.samples.entry(name).or_default().push_str(&line);
    }

    /// Adds a sample of the metric `container_<name>` for the selected cgroup.
    fn put(&mut self, name: &str, value: impl Display) {
        self.put_with(name, "", value);
    }

    fn put_with(&mut self, name: &str, extra_labels: &str, value: impl Display) {
        self.sample(format!("container_{name}"), extra_labels, value);
    }

    /// Sets the labels of the samples that are added next.
    fn select_cgroup(
        &mut self,
        id: &str,
        pod: Option<&PodStats>,
        ContainerLabels {
            container,
            image,
            name,
        }: ContainerLabels<'_>,
    ) {
        let own = labels(&[
            ("container", container),
            ("id", id),
            ("image", image),
            ("name", name),
        ]);
        let of_pod = pod.map_or_else(|| "namespace=\"\",pod=\"\"".to_owned(), pod_labels);
        self.current_labels = format!("{own},{of_pod}");
    }

    /// Adds the cgroups that belong to no pod, and the machine's network, file systems and disks.
    fn node(&mut self) {
        let node = self.node;
        // `pod_parents` has the cgroup of all pods, and those of the QoS classes.
        let cgroups = node
            .daemon
            .iter()
            .chain(&node.pod_parents)
            .chain([&node.root]);
        for cgroup in cgroups {
            self.select_cgroup(&cgroup.stats.cgroup, None, NO_CONTAINER);
            self.cgroup(&cgroup.stats, &cgroup.details, node.at);
        }
        // The machine's root cgroup is still selected, so it gets the following samples.
        self.put(
            "start_time_seconds",
            booted().unwrap_or_default().as_second(),
        );
        self.network(&node.network);
        // The two file systems may be the same device, which is then reported once.
        let file_systems = node.node_fs.iter().chain(&node.image_fs);
        let by_device = BTreeMap::from_iter(file_systems.map(|found| (&found.device, found)));
        for file_system in by_device.into_values() {
            self.file_system(file_system, file_system.space.bytes.used);
        }
        self.disks();
    }

    fn disks(&mut self) {
        let node = self.node;
        // `index` is the position among the counters of a line of `/proc/diskstats`.
        for (device, counters) in node.disks.values() {
            let device = labels(&[("device", device)]);
            for (name, index) in [
                ("reads_merged_total", 1),
                ("sector_reads_total", 2),
                ("writes_merged_total", 5),
                ("sector_writes_total", 6),
                ("io_current", 8),
            ] {
                self.put_with(&format!("fs_{name}"), &device, counters[index]);
            }
            // These counters are in milliseconds.
            for (name, index) in [
                ("read", 3),
                ("write", 7),
                ("io_time", 9),
                ("io_time_weighted", 10),
            ] {
                self.put_with(
                    &format!("fs_{name}_seconds_total"),
                    &device,
                    counters[index] as f64 / 1e3,
                );
            }
        }
    }

    /// Adds the `machine_*` metrics, which describe the hardware and belong to no cgroup.
    fn machine(&mut self, machine: &Machine, cpuinfo: &str) {
        self.current_labels.clear();
        self.put("scrape_error", 0);
        self.sample("machine_scrape_error".into(), "", 0);
        self.current_labels = labels(&[
            ("boot_id", &machine.boot_id),
            ("machine_id", &machine.machine_id),
            ("system_uuid", &machine.system_uuid),
        ]);
        let cpus = machine.cpu_milli / 1000;
        let field = |cpu: &str, key: &str| {
            cpu.lines()
                .find(|line| line.starts_with(key))
                .map(str::to_owned)
        };
        // `/proc/cpuinfo` has a paragraph for each logical CPU. Each distinct pair of a socket
        // (`physical id`) and a `core id` is one physical core.
        let cores = cpuinfo
            .split("\n\n")
            .filter_map(|cpu| field(cpu, "physical id").zip(field(cpu, "core id")));
        let cores = BTreeSet::from_iter(cores);
        let sockets = BTreeSet::from_iter(cores.iter().map(|(socket, _)| socket));
        // On ARM, `/proc/cpuinfo` has no topology.
        let physical = if cores.is_empty() {
            cpus
        } else {
            cores.len() as i64
        };
        for (name, value) in [
            ("cpu_cores", cpus),
            ("cpu_physical_cores", physical),
            ("cpu_sockets", sockets.len().max(1) as i64),
            ("memory_bytes", machine.memory),
            ("swap_bytes", machine.swap),
        ] {
            self.sample(format!("machine_{name}"), "", value);
        }
    }

    fn pod(&mut self, pod: &PodStats) {
        self.select_cgroup(&pod.stats.cgroup, Some(pod), NO_CONTAINER);
        self.cgroup(&pod.stats, &pod.details, pod.at);
        if let Some(started) = pod
            .view
            .pod
            .status
            .as_ref()
            .and_then(|status| status.start_time.as_ref())
        {
            self.put("start_time_seconds", started.0.as_second());
        }
        // Dashboards filter network series by `image!=""`, because upstream's network series have
        // the pause container's image. So these series get the placeholder image `sandbox`.
        let sandbox = ContainerLabels {
            container: "",
            image: "sandbox",
            name: &pod.view.uid,
        };
        self.select_cgroup(&pod.stats.cgroup, Some(pod), sandbox);
        self.network(&pod.network);
        for container in &pod.containers {
            let container_labels = ContainerLabels {
                container: &container.name,
                image: pod.view.image(&container.name),
                name: &container.id,
            };
            self.select_cgroup(&container.stats.cgroup, Some(pod), container_labels);
            self.container(container);
        }
    }

    fn container(&mut self, container: &ContainerStats) {
        self.cgroup(&container.stats, &container.details, container.at);
        self.put(
            "start_time_seconds",
            container.started.unwrap_or_default().as_second(),
        );
        self.put("processes", container.details.processes.len());
        self.put("file_descriptors", container.files.descriptors);
        self.put("sockets", container.files.sockets);
        if let Some(limit) = container.files.limit {
            self.put_with(
                "ulimits_soft",
                &labels(&[("ulimit", "max_open_files")]),
                limit,
            );
        }
        let Some(file_system) = &self.node.image_fs else {
            return;
        };
        if let Some(writable_layer) = container.writable_layer {
            self.file_system(file_system, writable_layer.bytes);
        }
        // The kernel lists a device only after the container's first I/O on that device. Report
        // zeros until then.
        if container.details.io.is_empty() {
            self.io(&file_system.device, &DeviceIo::default());
        }
    }

    /// Adds the samples that every cgroup has.
    fn cgroup(&mut self, stats: &Stats, details: &Details, at: Timestamp) {
        self.put("last_seen", at.as_second());
        self.cpu_time(stats, details);
        self.limits_and_usage(stats, details);
        self.pressure(details);
        self.block_io(details);
    }

    fn cpu_time(&mut self, stats: &Stats, details: &Details) {
        self.put_with(
            "cpu_usage_seconds_total",
            ",cpu=\"total\"",
            seconds(stats.cpu_nanos),
        );
        self.put("cpu_user_seconds_total", seconds(details.user_nanos));
        self.put("cpu_system_seconds_total", seconds(details.system_nanos));
        if let Some(quota) = details.cpu_quota {
            self.put("spec_cpu_quota", quota);
            self.put("cpu_cfs_periods_total", stats.cpu_periods);
            self.put("cpu_cfs_throttled_periods_total", stats.throttled_periods);
            self.put(
                "cpu_cfs_throttled_seconds_total",
                seconds(stats.throttled_nanos),
            );
        }
    }

    fn limits_and_usage(&mut self, stats: &Stats, details: &Details) {
        for (name, value) in [
            ("spec_cpu_period", details.cpu_period),
            ("spec_cpu_shares", details.cpu_shares),
            ("spec_memory_limit_bytes", stats.memory_limit.unwrap_or(0)),
            (
                "spec_memory_reservation_limit_bytes",
                details.memory_reservation.unwrap_or(0),
            ),
            (
                "spec_memory_swap_limit_bytes",
                details.memory_swap_limit.unwrap_or(0),
            ),
            ("memory_usage_bytes", stats.memory_usage),
            ("memory_working_set_bytes", stats.memory_working_set),
            ("memory_rss", stats.memory_rss),
            ("memory_cache", stats.memory_cache),
            ("memory_swap", stats.memory_swap),
            ("memory_max_usage_bytes", details.memory_peak),
            ("memory_kernel_usage", details.memory_kernel),
            ("memory_mapped_file", details.mapped_file),
            ("memory_total_active_file_bytes", details.active_file),
            ("memory_total_inactive_file_bytes", details.inactive_file),
            ("memory_failcnt", details.limit_hits),
            ("oom_events_total", details.oom_kills),
            ("threads", stats.pids),
            ("threads_max", details.pids_limit.unwrap_or(0)),
        ] {
            self.put(name, value);
        }
        for (kind, count) in [
            ("pgfault", stats.page_faults),
            ("pgmajfault", stats.major_page_faults),
        ] {
            for scope in ["container", "hierarchy"] {
                let extra_labels = labels(&[("failure_type", kind), ("scope", scope)]);
                self.put_with("memory_failures_total", &extra_labels, count);
            }
        }
    }

    /// Adds the pressure stall information (PSI).
    fn pressure(&mut self, details: &Details) {
        for (resource, pressure) in [
            ("cpu", details.cpu_pressure),
            ("memory", details.memory_pressure),
            ("io", details.io_pressure),
        ] {
            let Some(pressure) = pressure else { continue };
            for (kind, stall) in [("waiting", pressure.some), ("stalled", pressure.full)] {
                self.put(
                    &format!("pressure_{resource}_{kind}_seconds_total"),
                    stall.total_micros as f64 / 1e6,
                );
            }
        }
    }

    fn block_io(&mut self, details: &Details) {
        // `number` is a device's `MAJOR:MINOR`, which also serves as its name if that is unknown.
        for (number, io) in &details.io {
            let device = self.node.disks.get(number).map_or(number, |(name, _)| name);
            self.io(device, io);
            let (major, minor) = number.split_once(':').unwrap_or_default();
            for (operation, bytes) in [("Read", io.read_bytes), ("Write", io.written_bytes)] {
                let extra_labels = labels(&[
                    ("device", device),
                    ("major", major),
                    ("minor", minor),
                    ("operation", operation),
                ]);
                self.put_with("blkio_device_usage_total", &extra_labels, bytes);
            }
        }
    }

    fn io(&mut self, device: &str, io: &DeviceIo) {
        let device = labels(&[("device", device)]);
        self.put_with("fs_reads_total", &device, io.reads);
        self.put_with("fs_reads_bytes_total", &device, io.read_bytes);
        self.put_with("fs_writes_total", &device, io.writes);
        self.put_with("fs_writes_bytes_total", &device, io.written_bytes);
    }

    fn file_system(&mut self, FileSystem { device, space }: &FileSystem, used: u64) {
        let device = labels(&[("device", device)]);
        self.put_with("fs_usage_bytes", &device, used);
        self.put_with("fs_limit_bytes", &device, space.bytes.total);
        self.put_with("fs_inodes_total", &device, space.inodes.total);
        self.put_with("fs_inodes_free", &device, space.inodes.available);
    }

    fn network(&mut self, interfaces: &Interfaces) {
        for (interface, counters) in interfaces {
            let interface = labels(&[("interface", interface)]);
            for (name, value) in [
                ("receive_bytes", counters.receive_bytes),
                ("receive_packets", counters.receive_packets),
                ("receive_errors", counters.receive_errors),
                ("receive_packets_dropped", counters.receive_dropped),
                ("transmit_bytes", counters.transmit_bytes),
                ("transmit_packets", counters.transmit_packets),
                ("transmit_errors", counters.transmit_errors),
                ("transmit_packets_dropped", counters.transmit_dropped),
            ] {
                self.put_with(&format!("network_{name}_total"), &interface, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::network_use::NetworkStats;
    use super::*;

    #[test]
    fn containers_and_pods_differ_by_their_labels() {
        let pod = serde_json::json!({"metadata": {"namespace": "a", "name": "p"}, "spec": {"containers": [{"name": "c", "image": "i\"\n"}]}});
        let view = caravel_node_state::pods::PodView {
            pod: Arc::new(serde_json::from_value(pod).unwrap()),
            uid: "u".into(),
            ..caravel_node_state::pods::PodView::default()
        };
        let stats = |cgroup: &str| Stats {
            cgroup: cgroup.into(),
            cpu_nanos: 2_500_000_000,
            ..Stats::default()
        };
        let network = NetworkStats {
            receive_bytes: 9,
            ..NetworkStats::default()
        };
        let pod = PodStats {
            view: Arc::new(view),
            stats: stats("/podu"),
            containers: vec![ContainerStats {
                name: "c".into(),
                id: "id1".into(),
                stats: stats("/podu/id1"),
                ..ContainerStats::default()
            }],
            network: Interfaces::from([("eth0".into(), network)]),
            ..PodStats::default()
        };
        let node = NodeStats::default();
        let mut exposition = Exposition::new(&node);
        exposition.pod(&pod);
        let text = exposition.text();
        for line in [
            r#"container_cpu_usage_seconds_total{container="c",id="/podu/id1",image="i\"\n",name="id1",namespace="a",pod="p",cpu="total"} 2.500000000"#,
            r#"container_cpu_usage_seconds_total{container="",id="/podu",image="",name="",namespace="a",pod="p",cpu="total"} 2.500000000"#,
            r#"container_network_receive_bytes_total{container="",id="/podu",image="sandbox",name="u",namespace="a",pod="p",interface="eth0"} 9"#,
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is not in {text}"
            );
        }
    }
}
