//! Writes the kube-state-metrics series of nodes, namespaces, Services, storage and quotas.
//!
//! `out` adds the kind's prefix, such as `kube_node_`, and the labels that identify the object to
//! each series. `out.nested` returns a writer with further labels. An `info` series has the value
//! 1, and its labels are read from JSON pointers. A `state_set` has one series for each
//! space-separated state, which is 1 for the current state.

use serde_json::Value;

use crate::page::{SeriesWriter, items, text};

pub(crate) fn node(out: &mut SeriesWriter<'_>, node: &Value) {
    let (spec, status) = (&node["spec"], &node["status"]);
    let internal = items(&status["addresses"])
        .iter()
        .find(|address| address["type"] == "InternalIP");
    let internal = internal.map_or("", |address| text(&address["address"]));
    out.nested(
        "",
        &[
            ("internal_ip", internal),
            ("pod_cidr", text(&spec["podCIDR"])),
        ],
    )
    .info(
        "info",
        &status["nodeInfo"],
        &[
            ("kernel_version", "/kernelVersion"),
            ("os_image", "/osImage"),
            ("container_runtime_version", "/containerRuntimeVersion"),
            ("kubelet_version", "/kubeletVersion"),
        ],
    );
    let labels = node["metadata"]["labels"].as_object().into_iter().flatten();
    for role in labels.filter_map(|(name, _)| name.strip_prefix("node-role.kubernetes.io/")) {
        out.series("role", &[("role", role)], 1);
    }
    out.values_or_zero(spec, &[("spec_unschedulable", "unschedulable")]);
    for taint in items(&spec["taints"]) {
        out.info(
            "spec_taint",
            taint,
            &[("key", "/key"), ("value", "/value"), ("effect", "/effect")],
        );
    }
    out.resources("status_capacity", &status["capacity"]);
    out.resources("status_allocatable", &status["allocatable"]);
    out.conditions(status);
}

pub(crate) fn namespace(out: &mut SeriesWriter<'_>, namespace: &Value) {
    out.state_set(
        "status_phase",
        "phase",
        "Active Terminating",
        &namespace["status"]["phase"],
    );
}

pub(crate) fn service(out: &mut SeriesWriter<'_>, service: &Value) {
    out.info(
        "info",
        &service["spec"],
        &[
            ("cluster_ip", "/clusterIP"),
            ("external_name", "/externalName"),
        ],
    );
    out.label_if_set("spec_type", "type", &service["spec"]["type"]);
}

pub(crate) fn volume(out: &mut SeriesWriter<'_>, volume: &Value) {
    out.info(
        "info",
        volume,
        &[("storageclass", "/spec/storageClassName")],
    );
    out.value_if_set("capacity_bytes", &volume["spec"]["capacity"]["storage"]);
    out.state_set(
        "status_phase",
        "phase",
        "Pending Available Bound Released Failed",
        &volume["status"]["phase"],
    );
}

pub(crate) fn claim(out: &mut SeriesWriter<'_>, claim: &Value) {
    let spec = &claim["spec"];
    out.info(
        "info",
        spec,
        &[
            ("storageclass", "/storageClassName"),
            ("volumename", "/volumeName"),
        ],
    );
    out.value_if_set(
        "resource_requests_storage_bytes",
        &spec["resources"]["requests"]["storage"],
    );
    for mode in items(&spec["accessModes"]) {
        out.label_if_set("access_mode", "access_mode", mode);
    }
    out.state_set(
        "status_phase",
        "phase",
        "Pending Bound Lost",
        &claim["status"]["phase"],
    );
}

pub(crate) fn quota(out: &mut SeriesWriter<'_>, quota: &Value) {
    for kind in ["hard", "used"] {
        for (resource, amount) in quota["status"][kind].as_object().into_iter().flatten() {
            out.nested("", &[("resource", resource), ("type", kind)])
                .value_if_set("", amount);
        }
    }
}
