//! Writes the kube-state-metrics series of nodes, namespaces, Services, storage and quotas.
//!
//! `out` adds the kind's prefix, such as `kube_node_`, and the labels that identify the object to
//! each series. Its methods are:
//!
//! - `part`: returns a writer with further labels. Its first argument extends the prefix.
//! - `info`: a series of value 1, whose labels are read from JSON pointers.
//! - `named`: a series of value 1, with the field's value as a label.
//! - `one_of`: a series for each of the space-separated states, which is 1 for the current state.
//! - `optional`: the field's numeric value, unless the field is unset.
//! - `counts`: the numeric value of each field, or 0 if the field is unset.

use serde_json::Value;

use crate::page::{Subject, items, text};

pub(crate) fn node(out: &mut Subject<'_>, node: &Value) {
    let (spec, status) = (&node["spec"], &node["status"]);
    let internal = items(&status["addresses"])
        .iter()
        .find(|address| address["type"] == "InternalIP");
    let internal = internal.map_or("", |address| text(&address["address"]));
    out.part(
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
        out.put("role", &[("role", role)], 1);
    }
    out.counts(spec, &[("spec_unschedulable", "unschedulable")]);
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

pub(crate) fn namespace(out: &mut Subject<'_>, namespace: &Value) {
    out.one_of(
        "status_phase",
        "phase",
        "Active Terminating",
        &namespace["status"]["phase"],
    );
}

pub(crate) fn service(out: &mut Subject<'_>, service: &Value) {
    out.info(
        "info",
        &service["spec"],
        &[
            ("cluster_ip", "/clusterIP"),
            ("external_name", "/externalName"),
        ],
    );
    out.named("spec_type", "type", &service["spec"]["type"]);
}

pub(crate) fn volume(out: &mut Subject<'_>, volume: &Value) {
    out.info(
        "info",
        volume,
        &[("storageclass", "/spec/storageClassName")],
    );
    out.optional("capacity_bytes", &volume["spec"]["capacity"]["storage"]);
    out.one_of(
        "status_phase",
        "phase",
        "Pending Available Bound Released Failed",
        &volume["status"]["phase"],
    );
}

pub(crate) fn claim(out: &mut Subject<'_>, claim: &Value) {
    let spec = &claim["spec"];
    out.info(
        "info",
        spec,
        &[
            ("storageclass", "/storageClassName"),
            ("volumename", "/volumeName"),
        ],
    );
    out.optional(
        "resource_requests_storage_bytes",
        &spec["resources"]["requests"]["storage"],
    );
    for mode in items(&spec["accessModes"]) {
        out.named("access_mode", "access_mode", mode);
    }
    out.one_of(
        "status_phase",
        "phase",
        "Pending Bound Lost",
        &claim["status"]["phase"],
    );
}

pub(crate) fn quota(out: &mut Subject<'_>, quota: &Value) {
    for kind in ["hard", "used"] {
        for (resource, amount) in quota["status"][kind].as_object().into_iter().flatten() {
            out.part("", &[("resource", resource), ("type", kind)])
                .optional("", amount);
        }
    }
}
