//! The strategic merge patch that brings a status to the API server: all that the node owns, nothing of others.
//!
//! Pure. What has become absent is sent as null; conditions merge by type, so that other owners' stay.

use caravel_pod::resize::may_be_resized;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use crate::pod::conditions::RESIZE;

/// Fields that the node takes back when they become empty.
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
                if !conditions.iter().any(|it| it["type"] == kind) {
                    conditions.push(json!({"type": kind, "$patch": "delete"}));
                }
            }
        }
        // Lists of addresses merge by address: an old one would stay beside the new.
        let known = pod.status.as_ref();
        let other_pod = known.is_some_and(|it| {
            it.pod_ip.is_some() && (&it.pod_ip, &it.pod_ips) != (&status.pod_ip, &status.pod_ips)
        });
        let other_host = known.is_some_and(|it| {
            it.host_ip.is_some()
                && (&it.host_ip, &it.host_ips) != (&status.host_ip, &status.host_ips)
        });
        for (list, changed) in [("podIPs", other_pod), ("hostIPs", other_host)] {
            if changed && let Some(Value::Array(entries)) = fields.get_mut(list) {
                entries.push(json!({"$patch": "replace"}));
            }
        }
    }
    json!({"metadata": {"uid": pod.metadata.uid}, "status": value})
}
