//! `/stats/summary`: the resource usage of the node, each pod and each container, in the kubelet's
//! format (`k8s.io/kubelet/pkg/apis/stats/v1alpha1`).
//!
//! Unknown values are built as nulls, which `prune` removes at the end.

use std::collections::BTreeMap;
use std::path::PathBuf;

use caravel_api::time::rfc3339;
use caravel_node_state::pods::VolumeUsage;
use caravel_runtime::Stats;
use caravel_runtime::cgroup::details::{Details, Pressure, Stall};
use http::Response;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::disks::{self, FileSystem};
use super::network_use::{self, Interfaces, NetworkStats};
use super::node_use::{self, CgroupStats, NodeStats};
use super::usage::{ContainerStats, PodStats, StatsScope, booted, pods};
use super::volume_stats;
use super::walks::MAX_WAIT;
use crate::message::{Body, json as json_response};
use crate::state::State;

/// The keys that `only_cpu_and_memory` leaves out.
const OTHER_RESOURCES: [&str; 10] = [
    "fs",
    "runtime",
    "rlimit",
    "network",
    "io",
    "volume",
    "ephemeral-storage",
    "process_stats",
    "rootfs",
    "logs",
];

/// The key of the machine's own CPU rate in `state.cpu_rates`.
const WHOLE_MACHINE: &str = "";

struct Summary<'a> {
    state: &'a State,
    node: NodeStats,
    /// The usage of the mounted PersistentVolumeClaims, by mount path.
    claims: BTreeMap<PathBuf, VolumeUsage>,
    /// After this time, the last known size of a directory is used instead of waiting for a new
    /// measurement.
    deadline: Instant,
}

pub(crate) async fn serve(state: &State, only_cpu_and_memory: bool) -> Response<Body> {
    let deadline = Instant::now() + MAX_WAIT;
    let (pods, node, claims) = tokio::join!(
        pods(state, StatsScope::Everything(deadline)),
        node_use::read(state),
        volume_stats::of_claims(state)
    );
    let summary = Summary {
        state,
        node,
        claims,
        deadline,
    };
    let mut pod_objects = Vec::new();
    for pod in &pods {
        pod_objects.push(summary.pod(pod).await);
    }
    let mut response = json!({"node": summary.node().await, "pods": pod_objects});
    let unwanted: &[&str] = if only_cpu_and_memory {
        &OTHER_RESOURCES
    } else {
        &[]
    };
    prune(&mut response, unwanted);
    json_response(&response)
}

impl Summary<'_> {
    async fn node(&self) -> Value {
        let (node, at) = (&self.node, self.node.at);
        let started = booted().map(rfc3339);
        let system_container = |name: &str, cgroup: &CgroupStats| {
            let mut object =
                self.cgroup_fields(&cgroup.stats.cgroup, &cgroup.stats, &cgroup.details, at);
            object["name"] = json!(name);
            object["startTime"] = json!(started);
            object
        };
        let mut containers = Vec::from_iter(
            node.daemon
                .iter()
                .map(|daemon| system_container("kubelet", daemon)),
        );
        // The first cgroup contains all pods.
        containers.push(system_container("pods", &node.pod_parents[0]));
        let image_store = self.state.paths.data.join("image-store");
        let image_store_size = disks::tree_size(self.state, &image_store, self.deadline).await;
        let image_fs = node.image_fs.as_ref().map(|disk| {
            let usage = match image_store_size {
                Some(used) => disks::tree_usage(&disk.space, used),
                None => disks::file_system_usage(&disk.space),
            };
            file_system(usage, at)
        });
        let mut object =
            self.cgroup_fields(WHOLE_MACHINE, &node.root.stats, &node.root.details, at);
        object["nodeName"] = json!(self.state.node);
        object["startTime"] = json!(started);
        object["systemContainers"] = json!(containers);
        object["network"] = network(
            &node.network,
            &network_use::default_interface().unwrap_or_default(),
            at,
        );
        object["fs"] = json!(
            node.node_fs
                .as_ref()
                .map(|found| file_system(disks::file_system_usage(&found.space), at))
        );
        object["runtime"] = json!({"imageFs": image_fs, "containerFs": image_fs});
        object["rlimit"] = json!({"time": rfc3339(at), "maxpid": node.root.details.pids_limit, "curproc": node.root.stats.pids});
        object
    }

    async fn pod(&self, pod: &PodStats) -> Value {
        let (view, meta) = (&pod.view, &pod.view.pod.metadata);
        let mut ephemeral = caravel_runtime::DiskUsage::default();
        let mut add_ephemeral = |bytes, inodes| {
            ephemeral.bytes += bytes;
            ephemeral.inodes += inodes;
        };
        let mut containers = Vec::new();
        for container in &pod.containers {
            let logs = disks::logs(self.state, view, &container.name, self.deadline).await;
            for used in logs.iter().chain(&container.writable_layer) {
                add_ephemeral(used.bytes, used.inodes);
            }
            containers.push(self.container(container, logs));
        }
        let mut volumes = Vec::new();
        for volume in disks::volumes(self.state, view, &self.claims, self.deadline).await {
            let [bytes, inodes] = volume.usage;
            if volume.is_ephemeral
                && let Some([_total, _available, used_bytes]) = bytes
                && let Some([_total, _available, used_inodes]) = inodes
            {
                add_ephemeral(used_bytes, used_inodes);
            }
            let mut object = file_system(volume.usage, pod.at);
            object["name"] = json!(volume.name);
            object["pvcRef"] = json!(
                volume
                    .claim
                    .map(|name| json!({"name": name, "namespace": meta.namespace}))
            );
            volumes.push(object);
        }
        let started = view
            .pod
            .status
            .as_ref()
            .and_then(|status| status.start_time.as_ref());
        let processes = pod
            .containers
            .iter()
            .map(|container| container.details.processes.len());
        let mut object = self.cgroup_fields(&view.uid, &pod.stats, &pod.details, pod.at);
        object["podRef"] = json!({"name": meta.name, "namespace": meta.namespace, "uid": view.uid});
        object["startTime"] = json!(started);
        object["containers"] = json!(containers);
        object["network"] = network(&pod.network, "eth0", pod.at);
        object["volume"] = json!((!volumes.is_empty()).then_some(volumes));
        object["ephemeral-storage"] =
            tree_stats(self.node.node_fs.as_ref(), Some(ephemeral), pod.at);
        object["process_stats"] = json!({"process_count": processes.sum::<usize>()});
        object
    }

    fn container(
        &self,
        container: &ContainerStats,
        logs: Option<caravel_runtime::DiskUsage>,
    ) -> Value {
        let mut object = self.cgroup_fields(
            &container.id,
            &container.stats,
            &container.details,
            container.at,
        );
        object["name"] = json!(container.name);
        object["startTime"] = json!(container.started.map(rfc3339));
        object["rootfs"] = tree_stats(
            self.node.image_fs.as_ref(),
            container.writable_layer,
            container.at,
        );
        object["logs"] = tree_stats(self.node.node_fs.as_ref(), logs, container.at);
        object
    }

    /// Builds the fields that all cgroups have. `id` is the key under which `state.cpu_rates` has
    /// the cgroup's CPU rate. The rate is absent until the cgroup has been sampled twice.
    fn cgroup_fields(&self, id: &str, stats: &Stats, details: &Details, at: Timestamp) -> Value {
        let time = rfc3339(at);
        json!({
            "cpu": {
                "time": time,
                "usageCoreNanoSeconds": stats.cpu_nanos,
                "usageNanoCores": self.state.cpu_rates.of(id),
                "psi": details.cpu_pressure.map(psi),
            },
            "memory": {
                "time": time,
                "availableBytes": stats.memory_limit.map(|limit| limit.saturating_sub(stats.memory_working_set)),
                "usageBytes": stats.memory_usage,
                "workingSetBytes": stats.memory_working_set,
                "rssBytes": stats.memory_rss,
                "pageFaults": stats.page_faults,
                "majorPageFaults": stats.major_page_faults,
                "psi": details.memory_pressure.map(psi),
            },
            "io": details.io_pressure.map(|pressure| json!({"time": time, "psi": psi(pressure)})),
            "swap": {
                "time": time,
                "swapUsageBytes": stats.memory_swap,
                "swapAvailableBytes": details.swap_limit.map(|limit| limit.saturating_sub(stats.memory_swap)),
            },
        })
    }
}

fn psi(pressure: Pressure) -> Value {
    let data = |stall: Stall| {
        let [avg10, avg60, avg300] = stall.averages;
        json!({"total": stall.total_micros, "avg10": avg10, "avg60": avg60, "avg300": avg300})
    };
    json!({"some": data(pressure.some), "full": data(pressure.full)})
}

/// Builds the network statistics. As upstream, the top-level fields repeat one interface: the one
/// named `main_name`, or else the first.
fn network(interfaces: &Interfaces, main_name: &str, at: Timestamp) -> Value {
    let interface = |(name, counters): (&String, &NetworkStats)| {
        json!({
            "name": name,
            "rxBytes": counters.receive_bytes,
            "rxErrors": counters.receive_errors,
            "txBytes": counters.transmit_bytes,
            "txErrors": counters.transmit_errors,
        })
    };
    let Some(main) = interfaces
        .get_key_value(main_name)
        .or(interfaces.first_key_value())
    else {
        return Value::Null;
    };
    let mut object = interface(main);
    object["time"] = json!(rfc3339(at));
    object["interfaces"] = interfaces.iter().map(interface).collect();
    object
}

/// Builds the statistics of a directory tree that takes up `used` on the file system `disk`.
fn tree_stats(
    disk: Option<&FileSystem>,
    used: Option<caravel_runtime::DiskUsage>,
    at: Timestamp,
) -> Value {
    match (disk, used) {
        (Some(disk), Some(used)) => file_system(disks::tree_usage(&disk.space, used), at),
        _ => Value::Null,
    }
}

fn file_system([bytes, inodes]: VolumeUsage, at: Timestamp) -> Value {
    let mut object = json!({"time": rfc3339(at)});
    if let Some([total, available, used]) = bytes {
        object["capacityBytes"] = json!(total);
        object["availableBytes"] = json!(available);
        object["usedBytes"] = json!(used);
    }
    if let Some([total, available, used]) = inodes {
        object["inodes"] = json!(total);
        object["inodesFree"] = json!(available);
        object["inodesUsed"] = json!(used);
    }
    object
}

/// Removes nulls, and the keys `unwanted`.
fn prune(value: &mut Value, unwanted: &[&str]) {
    match value {
        Value::Object(fields) => fields.retain(|key, field| {
            prune(field, unwanted);
            !field.is_null() && !unwanted.contains(&key.as_str())
        }),
        Value::Array(items) => items.iter_mut().for_each(|item| prune(item, unwanted)),
        _ => {}
    }
}
