//! Builds the strategic merge patch for a pod's status. It sets every field that the node owns, and no others. Pure.
//!
//! A field that has become empty is sent as null. Conditions merge by type, so those of other owners are preserved.

use caravel_pod::resize::may_be_resized;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use crate::pod::status::conditions::RESIZE;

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
            for kind in RESIZE.into_iter().filter(|_| may_be_resized(pod)) {
                if !conditions.iter().any(|condition| condition["type"] == kind) {
                    conditions.push(json!({"type": kind, "$patch": "delete"}));
                }
            }
        }
        // Address lists merge by address, so an old one would stay beside the new one unless the list is replaced.
        let known = pod.status.as_ref();
        let pod_ips_changed = known.is_some_and(|known| {
            known.pod_ip.is_some()
                && (&known.pod_ip, &known.pod_ips) != (&status.pod_ip, &status.pod_ips)
        });
        let host_ips_changed = known.is_some_and(|known| {
            known.host_ip.is_some()
                && (&known.host_ip, &known.host_ips) != (&status.host_ip, &status.host_ips)
        });
        for (list, changed) in [("podIPs", pod_ips_changed), ("hostIPs", host_ips_changed)] {
            if changed && let Some(Value::Array(entries)) = fields.get_mut(list) {
                entries.push(json!({"$patch": "replace"}));
            }
        }
    }
    json!({"metadata": {"uid": pod.metadata.uid}, "status": value})
}
