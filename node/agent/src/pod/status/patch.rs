//! Builds the strategic merge patch for a pod's status. The patch sets every field that the node
//! owns, and no others. Pure.
//!
//! A field that has become empty is sent as null. Conditions are merged by type, so the conditions
//! that other components own are preserved.

use caravel_pod::resize::may_be_resized;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use crate::pod::status::conditions::RESIZE_TYPES;

/// The fields that are sent as null when they are empty.
const CLEARED: [&str; 5] = [
    "message",
    "reason",
    "containerStatuses",
    "initContainerStatuses",
    "podIP",
];

pub(crate) fn patch(pod: &Pod, status: &PodStatus) -> Value {
    let mut value = caravel_codec::to_value(status);
    if let Value::Object(fields) = &mut value {
        for name in CLEARED {
            fields.entry(name).or_insert(Value::Null);
        }
        if let Some(Value::Array(conditions)) = fields.get_mut("conditions") {
            for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
                for name in ["reason", "message"] {
                    condition.entry(name).or_insert(Value::Null);
                }
            }
            // The resize conditions exist only while they are true. One that is absent from the new
            // status must be deleted explicitly, or the merge would keep it.
            for kind in RESIZE_TYPES.into_iter().filter(|_| may_be_resized(pod)) {
                if !conditions.iter().any(|condition| condition["type"] == kind) {
                    conditions.push(json!({"type": kind, "$patch": "delete"}));
                }
            }
        }
        // `podIPs` and `hostIPs` are merged by address. An old address would stay beside the new
        // address unless the whole list is replaced.
        let previous = pod.status.as_ref();
        let pod_ips_changed = previous.is_some_and(|previous| {
            previous.pod_ip.is_some()
                && (&previous.pod_ip, &previous.pod_ips) != (&status.pod_ip, &status.pod_ips)
        });
        let host_ips_changed = previous.is_some_and(|previous| {
            previous.host_ip.is_some()
                && (&previous.host_ip, &previous.host_ips) != (&status.host_ip, &status.host_ips)
        });
        for (list, changed) in [("podIPs", pod_ips_changed), ("hostIPs", host_ips_changed)] {
            if changed && let Some(Value::Array(entries)) = fields.get_mut(list) {
                entries.push(json!({"$patch": "replace"}));
            }
        }
    }
    json!({"metadata": {"uid": pod.metadata.uid}, "status": value})
}
