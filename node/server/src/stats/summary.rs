//! `/stats/summary`: the resource usage of the node, each pod and each container, in the kubelet's
//! format (`k8s.io/kubelet/pkg/apis/stats/v1alpha1`).
//!
//! Unknown values are built as nulls, which `prune` removes at the end.

use std::collections::BTreeMap;
use std::path::PathBuf;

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
    prune(
        &mut response,
        if only_cpu_and_memory {
            &OTHER_RESOURCES
        } else {
            &[]
        },
    );
    json_response(&response)
}

impl Summary<'_> {
    async fn node(&self) -> Value {
        let (node, at) = (&self.node, self.node.at);
        let started = booted().map(time);
        let system = |name: &str, group: &CgroupStats| {
            let mut object = self.group(&group.stats.cgroup, &group.stats, &group.details, at);
            object["name"] = json!(name);
            object["startTime"] = json!(started);
            object
        };
        let mut containers =
            Vec::from_iter(node.daemon.iter().map(|daemon| system("kubelet", daemon)));
        // The first cgroup contains all pods.
        containers.push(system("pods", &node.pod_parents[0]));
        let store = self.state.paths.data.join("image-store");
        let images = disks::tree_size(self.state, &store, self.deadline).await;
        let image_fs = node.image_fs.as_ref().map(|found| {
            let usage = images.map_or_else(
                || disks::file_system_usage(&found.space),
                |used| disks::tree_usage(&found.space, used),
            );
            file_system(usage, at)
        });
        let mut object = self.group("", &node.root.stats, &node.root.details, at);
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
        object["rlimit"] = json!({"time": time(at), "maxpid": node.root.details.pids_limit, "curproc": node.root.stats.pids});
        object
    }

    async fn pod(&self, pod: &PodStats) -> Value {
        let (view, meta) = (&pod.view, &pod.view.pod.metadata);
        let mut ephemeral = caravel_runtime::Written::default();
        let mut add = |bytes, inodes| {
            ephemeral.bytes += bytes;
            ephemeral.inodes += inodes;
        };
        let mut containers = Vec::new();
        for container in &pod.containers {
            let logs = disks::logs(self.state, view, &container.name, self.deadline).await;
            for used in logs.iter().chain(&container.writable_layer) {
                add(used.bytes, used.inodes);
            }
            containers.push(self.container(container, logs));
        }
        let mut volumes = Vec::new();
        for volume in disks::volumes(self.state, view, &self.claims, self.deadline).await {
            // The usage has `[total, available, used]` for bytes and for inodes.
            if let ([Some([.., bytes]), Some([.., inodes])], true) =
                (volume.usage, volume.is_ephemeral)
            {
                add(bytes, inodes);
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
        let mut object = self.group(&view.uid, &pod.stats, &pod.details, pod.at);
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
        logs: Option<caravel_runtime::Written>,
    ) -> Value {
        let mut object = self.group(
            &container.id,
            &container.stats,
            &container.details,
            container.at,
        );
        object["name"] = json!(container.name);
        object["startTime"] = json!(container.started.map(time));
        object["rootfs"] = tree_stats(
            self.node.image_fs.as_ref(),
            container.writable_layer,
            container.at,
        );
        object["logs"] = tree_stats(self.node.node_fs.as_ref(), logs, container.at);
        object
    }

    /// Builds the fields that all cgroups have. `id` is the key under which `state.cpu_rates` has
    /// the cgroup's CPU rate, and is empty for the whole machine. The rate is absent until the
    /// cgroup has been sampled twice.
    fn group(&self, id: &str, stats: &Stats, details: &Details, at: Timestamp) -> Value {
        let time = time(at);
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
    let data = |Stall {
                    total_micros,
                    averages: [avg10, avg60, avg300],
                }| {
        json!({"total": total_micros, "avg10": avg10, "avg60": avg60, "avg300": avg300})
    };
    json!({"some": data(pressure.some), "full": data(pressure.full)})
}

/// Builds the network statistics. As upstream, the top-level fields repeat one interface: `main`,
/// or else the first.
fn network(interfaces: &Interfaces, main: &str, at: Timestamp) -> Value {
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
        .get_key_value(main)
        .or(interfaces.first_key_value())
    else {
        return Value::Null;
    };
    let mut object = interface(main);
    object["time"] = json!(time(at));
    object["interfaces"] = interfaces.iter().map(interface).collect();
    object
}

/// Builds the statistics of a directory tree that takes up `used` on the file system `disk`.
fn tree_stats(
    disk: Option<&FileSystem>,
    used: Option<caravel_runtime::Written>,
    at: Timestamp,
) -> Value {
    json!(
        disk.zip(used)
            .map(|(disk, used)| file_system(disks::tree_usage(&disk.space, used), at))
    )
}

fn file_system([bytes, inodes]: VolumeUsage, at: Timestamp) -> Value {
    let mut object = json!({"time": time(at)});
    let bytes = ["capacityBytes", "availableBytes", "usedBytes"]
        .into_iter()
        .zip(bytes.into_iter().flatten());
    let inodes = ["inodes", "inodesFree", "inodesUsed"]
        .into_iter()
        .zip(inodes.into_iter().flatten());
    for (key, amount) in bytes.chain(inodes) {
        object[key] = json!(amount);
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

fn time(at: Timestamp) -> String {
    caravel_api::time::rfc3339(at)
}
