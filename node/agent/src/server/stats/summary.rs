//! `/stats/summary`: what each pod and container uses, in the kubelet's own shape (`k8s.io/kubelet/pkg/apis/stats/v1alpha1`).

use caravel_runtime::Stats;
use http::Response;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::network_use::INTERFACE;
use super::usage::{ContainerUse, Look, PodUse, booted, machine, pods};
use crate::server::{Body, State, json as answer_json};

pub(crate) async fn answer(state: &State) -> Response<Body> {
    let pods = pods(state, Look::Everything).await;
    let machine = machine(state);
    let time = seconds(machine.at);
    let disk = crate::machine::disk(&state.places.disk);
    let fs = disk.map(|disk| json!({"time": time, "capacityBytes": disk.total, "availableBytes": disk.free, "usedBytes": disk.total - disk.free}));
    answer_json(&json!({
        "node": {
            "nodeName": state.node,
            "startTime": booted().map(seconds),
            "cpu": cpu(state, "", machine.cpu_nanos, machine.at),
            "memory": {"time": time, "availableBytes": machine.memory_available, "usageBytes": machine.memory_total.saturating_sub(machine.memory_free),
                "workingSetBytes": machine.working_set(), "rssBytes": 0, "pageFaults": 0, "majorPageFaults": 0},
            "fs": fs,
            "runtime": {"imageFs": fs},
        },
        "pods": pods.iter().map(|pod| of_pod(state, pod)).collect::<Vec<_>>(),
    }))
}

fn of_pod(state: &State, pod: &PodUse) -> Value {
    let meta = &pod.view.pod.metadata;
    let status = pod.view.pod.status.as_ref();
    let containers = pod.containers.iter().map(|one| of_container(state, one));
    let mut shown = json!({
        "podRef": {"name": meta.name, "namespace": meta.namespace, "uid": pod.view.uid},
        "startTime": status.and_then(|status| status.start_time.clone()),
        "containers": containers.collect::<Vec<_>>(),
        "cpu": cpu(state, &pod.view.uid, pod.stats.cpu_nanos, pod.at),
        "memory": memory(&pod.stats, pod.at),
        "process_stats": {"process_count": pod.stats.pids},
    });
    if let Some(network) = &pod.network {
        let interface = json!({"name": INTERFACE, "rxBytes": network.receive_bytes, "rxErrors": network.receive_errors,
            "txBytes": network.transmit_bytes, "txErrors": network.transmit_errors});
        shown["network"] = interface.clone();
        shown["network"]["time"] = json!(seconds(pod.at));
        shown["network"]["interfaces"] = json!([interface]);
    }
    shown
}

fn of_container(state: &State, one: &ContainerUse) -> Value {
    json!({
        "name": one.name,
        "startTime": one.started.map(seconds),
        "cpu": cpu(state, &one.id, one.stats.cpu_nanos, one.at),
        "memory": memory(&one.stats, one.at),
        "rootfs": {"time": seconds(one.at), "usedBytes": one.written.bytes, "inodesUsed": one.written.inodes},
    })
}

/// Without `usageNanoCores` until there is a rate.
fn cpu(state: &State, id: &str, nanos: u64, at: Timestamp) -> Value {
    let mut cpu = json!({"time": seconds(at), "usageCoreNanoSeconds": nanos});
    if let Some(rate) = state.rates.of(id) {
        cpu["usageNanoCores"] = json!(rate);
    }
    cpu
}

fn memory(stats: &Stats, at: Timestamp) -> Value {
    let mut memory = json!({"time": seconds(at), "usageBytes": stats.memory_usage, "workingSetBytes": stats.memory_working_set,
        "rssBytes": stats.memory_rss, "pageFaults": stats.page_faults, "majorPageFaults": stats.major_page_faults});
    if let Some(limit) = stats.memory_limit {
        memory["availableBytes"] = json!(limit.saturating_sub(stats.memory_working_set));
    }
    memory
}

fn seconds(at: Timestamp) -> String {
    caravel_api::time::rfc3339(at)
}
