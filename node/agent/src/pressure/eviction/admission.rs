//! Rejects new pods while the node is under pressure. It does no I/O, and follows `Admit` of
//! `pkg/kubelet/eviction`.
//!
//! The pressure taints do not keep out DaemonSet pods or pods that set `spec.nodeName`. Without
//! this check, such a pod would be replaced on this node as soon as it was evicted. The replacement
//! would be the next pod to be evicted, and eviction would never reach the pod that causes the
//! pressure.

use caravel_node_state::health::Pressures;
use caravel_node_state::pods::is_static;
use caravel_pod::placement::is_tolerated;
use caravel_pod::qos;
use caravel_pod::spec::{CRITICAL, priority};
use k8s_openapi::api::core::v1::{Pod, Taint};

use crate::admission::Refusal;

/// Returns why the pod is rejected, or `None` if it is admitted. Critical pods and static pods are
/// always admitted.
pub(crate) fn refusal(pod: &Pod, pressures: Pressures) -> Option<Refusal> {
    let spec = pod.spec.as_ref()?;
    if priority(spec) >= CRITICAL || pod.metadata.uid.as_deref().is_some_and(is_static) {
        return None;
    }
    let taint = Taint {
        key: "node.kubernetes.io/memory-pressure".into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    };
    let tolerates_memory_pressure = qos::class(spec) != "BestEffort"
        || is_tolerated(&taint, spec.tolerations.as_deref().unwrap_or_default());
    if !pressures.disk && !pressures.pids && (!pressures.memory || tolerates_memory_pressure) {
        return None;
    }
    let conditions = [
        pressures.memory.then_some("MemoryPressure"),
        pressures.disk.then_some("DiskPressure"),
        pressures.pids.then_some("PIDPressure"),
    ];
    let conditions: Vec<&str> = conditions.into_iter().flatten().collect();
    Some(Refusal {
        reason: "Evicted".into(),
        message: format!("The node had condition: [{}]. ", conditions.join(" ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pressure_keeps_new_pods_out() {
        let requests =
            json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]});
        let tolerates = json!({"containers": [], "tolerations": [{"operator": "Exists"}]});
        let critical = json!({"containers": [], "priority": CRITICAL});
        let plain = json!({"containers": [{"name": "c"}]});
        // Columns: the spec, memory pressure, disk pressure, and whether the pod is rejected.
        for (spec, memory, disk, rejected) in [
            (&plain, false, false, false),
            (&plain, true, false, true),
            // Memory pressure keeps out only BestEffort pods that do not tolerate it.
            (&requests, true, false, false),
            (&tolerates, true, false, false),
            (&tolerates, false, true, true),
            (&critical, true, true, false),
        ] {
            let pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            let pressures = Pressures {
                memory,
                disk,
                pids: false,
            };
            assert_eq!(
                refusal(&pod, pressures).is_some(),
                rejected,
                "{spec} {pressures:?}"
            );
        }
    }
}
