//! Writes the `kube_pod_*` series of kube-state-metrics.
//!
//! The `SeriesWriter` adds the prefix `kube_pod_` and the pod's identifying labels to each series.
//! Its method `nested` returns a writer with a longer prefix and further labels.

use serde_json::Value;

use crate::page::{SeriesWriter, condition, items, text};

pub(crate) fn pod(out: &mut SeriesWriter<'_>, pod: &Value) {
    let (meta, spec, status) = (&pod["metadata"], &pod["spec"], &pod["status"]);
    let node = text(&spec["nodeName"]);
    let controller = items(&meta["ownerReferences"])
        .iter()
        .find(|owner| owner["controller"] == true)
        .unwrap_or(&Value::Null);
    out.series(
        "info",
        &[
            ("host_ip", text(&status["hostIP"])),
            ("pod_ip", text(&status["podIP"])),
            ("node", node),
            ("created_by_kind", text(&controller["kind"])),
            ("created_by_name", text(&controller["name"])),
            ("priority_class", text(&spec["priorityClassName"])),
            ("host_network", &(spec["hostNetwork"] == true).to_string()),
        ],
        1,
    );
    out.owners(pod);
    out.value_if_set("start_time", &status["startTime"]);
    out.value_if_set("deletion_timestamp", &meta["deletionTimestamp"]);
    // A state set has one series for each listed state, which is 1 for the current state.
    out.state_set(
        "status_phase",
        "phase",
        "Pending Running Succeeded Failed Unknown",
        &status["phase"],
    );
    out.state_set(
        "status_qos_class",
        "qos_class",
        "BestEffort Burstable Guaranteed",
        &status["qosClass"],
    );
    out.label_if_set("status_reason", "reason", &status["reason"]);
    out.condition("status_ready", status, "Ready");
    out.condition("status_scheduled", status, "PodScheduled");
    if condition(status, "PodScheduled").is_some_and(|scheduled| scheduled["status"] == "False") {
        out.series("status_unschedulable", &[], 1);
    }
    for volume in items(&spec["volumes"]) {
        out.nested("spec_volumes", &[("volume", text(&volume["name"]))])
            .label_if_set(
                "persistentvolumeclaims_info",
                "persistentvolumeclaim",
                &volume["persistentVolumeClaim"]["claimName"],
            );
    }
    // Each row has a part of the metric name, and the fields that list those containers in the
    // pod's spec and in its status.
    for (name_part, spec_field, status_field) in [
        ("container", "containers", "containerStatuses"),
        ("init_container", "initContainers", "initContainerStatuses"),
    ] {
        for container_spec in items(&spec[spec_field]) {
            let mut out = out.nested(name_part, &[("container", text(&container_spec["name"]))]);
            // These series have names such as `kube_pod_container_resource_requests`.
            for list in ["requests", "limits"] {
                out.nested("resource", &[("node", node)])
                    .resources(list, &container_spec["resources"][list]);
            }
            if let Some(container_status) = items(&status[status_field])
                .iter()
                .find(|entry| entry["name"] == container_spec["name"])
            {
                container_status_series(&mut out, container_spec, container_status);
            }
        }
    }
}

fn container_status_series(out: &mut SeriesWriter<'_>, spec: &Value, status: &Value) {
    // This adds a label, but nothing to the prefix. The other labels come from JSON pointers.
    out.nested("", &[("image_spec", text(&spec["image"]))])
        .info(
            "info",
            status,
            &[
                ("image", "/image"),
                ("image_id", "/imageID"),
                ("container_id", "/containerID"),
            ],
        );
    let mut out = out.nested("status", &[]);
    out.values_or_zero(
        status,
        &[("ready", "ready"), ("restarts_total", "restartCount")],
    );
    for name in ["waiting", "running", "terminated"] {
        let state = &status["state"][name];
        out.series(name, &[], state.is_object());
        out.label_if_set(&format!("{name}_reason"), "reason", &state["reason"]);
    }
    let last = &status["lastState"]["terminated"];
    out.label_if_set("last_terminated_reason", "reason", &last["reason"]);
    out.value_if_set("last_terminated_exitcode", &last["exitCode"]);
}
