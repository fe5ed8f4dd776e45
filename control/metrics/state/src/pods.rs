//! Writes the `kube_pod_*` series of kube-state-metrics.
//!
//! `out` adds the prefix `kube_pod_` and the pod's labels to each series. `out.part` extends that
//! prefix and those labels, and an empty name adds nothing to the prefix. The first argument of the
//! other methods is usually the rest of the metric's name:
//!
//! - `put` writes one series with the given labels and value.
//! - `optional` writes a field's value, unless the field is unset.
//! - `named` writes the value 1 with the field as a label, unless the field is unset.
//! - `one_of` writes a series for each listed state, which is 1 for the current state.
//! - `info` writes the value 1 with labels that are read from JSON pointers.
//! - `counts` writes a series for each pair of a metric's name and a field.

use serde_json::Value;

use crate::page::{Subject, condition, items, text};

pub(crate) fn pod(out: &mut Subject<'_>, pod: &Value) {
    let (meta, spec, status) = (&pod["metadata"], &pod["spec"], &pod["status"]);
    let node = text(&spec["nodeName"]);
    let controller = items(&meta["ownerReferences"])
        .iter()
        .find(|owner| owner["controller"] == true)
        .unwrap_or(&Value::Null);
    out.put(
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
    out.optional("start_time", &status["startTime"]);
    out.optional("deletion_timestamp", &meta["deletionTimestamp"]);
    out.one_of(
        "status_phase",
        "phase",
        "Pending Running Succeeded Failed Unknown",
        &status["phase"],
    );
    out.one_of(
        "status_qos_class",
        "qos_class",
        "BestEffort Burstable Guaranteed",
        &status["qosClass"],
    );
    out.named("status_reason", "reason", &status["reason"]);
    out.condition("status_ready", status, "Ready");
    out.condition("status_scheduled", status, "PodScheduled");
    if condition(status, "PodScheduled").is_some_and(|scheduled| scheduled["status"] == "False") {
        out.put("status_unschedulable", &[], 1);
    }
    for volume in items(&spec["volumes"]) {
        out.part("spec_volumes", &[("volume", text(&volume["name"]))])
            .named(
                "persistentvolumeclaims_info",
                "persistentvolumeclaim",
                &volume["persistentVolumeClaim"]["claimName"],
            );
    }
    for (part, specs, statuses) in [
        ("container", "containers", "containerStatuses"),
        ("init_container", "initContainers", "initContainerStatuses"),
    ] {
        for spec in items(&spec[specs]) {
            let mut out = out.part(part, &[("container", text(&spec["name"]))]);
            for list in ["requests", "limits"] {
                out.part("resource", &[("node", node)])
                    .resources(list, &spec["resources"][list]);
            }
            if let Some(status) = items(&status[statuses])
                .iter()
                .find(|status| status["name"] == spec["name"])
            {
                container(&mut out, spec, status);
            }
        }
    }
}

fn container(out: &mut Subject<'_>, spec: &Value, status: &Value) {
    out.part("", &[("image_spec", text(&spec["image"]))]).info(
        "info",
        status,
        &[
            ("image", "/image"),
            ("image_id", "/imageID"),
            ("container_id", "/containerID"),
        ],
    );
    let mut out = out.part("status", &[]);
    out.counts(
        status,
        &[("ready", "ready"), ("restarts_total", "restartCount")],
    );
    for name in ["waiting", "running", "terminated"] {
        let state = &status["state"][name];
        out.put(name, &[], state.is_object());
        out.named(&format!("{name}_reason"), "reason", &state["reason"]);
    }
    let last = &status["lastState"]["terminated"];
    out.named("last_terminated_reason", "reason", &last["reason"]);
    out.optional("last_terminated_exitcode", &last["exitCode"]);
}
