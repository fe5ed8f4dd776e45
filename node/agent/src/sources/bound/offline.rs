//! Decides which pods may run while the node is offline. The *offline cache* is a local, read-only
//! copy of API objects, which lets a node run its pods without an API server. The cache can be
//! seconds out of date, so a pod runs only if the node's own records agree with it.
//!
//! Any other pod is left as it is, neither started nor cleaned up, until a server is reachable.
//!
//! `BoundPods` manages the pods that are bound to this node. It runs each pod in a task, the pod's
//! *actor*.

use std::net::IpAddr;

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::core::v1::Pod;

use super::BoundPods;

/// The record on the node's disk about a pod.
#[derive(Clone, Copy, Debug)]
struct Records {
    /// Whether the pod still has its *marker*, a symlink that is removed once the pod has been
    /// deleted.
    has_marker: bool,
    /// Whether the runtime has records of the pod's containers. The records are removed once the
    /// API has the pod's final status.
    has_containers: bool,
    /// The IP address that is allocated to the pod.
    address: Option<IpAddr>,
}

impl BoundPods {
    pub(super) fn may_resume(&self, pod: &Pod) -> bool {
        let uid = pod.metadata.uid();
        // The pod is already running.
        if self.actors.contains_key(uid) {
            return true;
        }
        let records = Records {
            // `leftovers` lists the pods that were found on disk. The value is set if the pod has a
            // marker.
            has_marker: self.leftovers.get(uid).is_some_and(Option::is_some),
            has_containers: self.containers.contains_key(uid),
            address: self.inputs.executors.network.stored_address(uid),
        };
        let reason = reason_to_wait(pod, records);
        if let Some(reason) = reason {
            let (namespace, name) = (pod.metadata.namespace(), pod.metadata.name());
            tracing::info!(namespace, pod = name, reason, "a pod waits for a server");
        }
        reason.is_none()
    }
}

fn reason_to_wait(pod: &Pod, records: Records) -> Option<&'static str> {
    let started = pod
        .status
        .as_ref()
        .filter(|status| status.start_time.is_some());
    let (Some(spec), Some(status)) = (&pod.spec, started) else {
        return Some("it has not started on this node yet");
    };
    let reported = status.pod_ip.as_ref().and_then(|ip| ip.parse().ok());
    let has_address = records.address.is_some() && records.address == reported;
    if !records.has_marker {
        Some("it may have been deleted")
    } else if spec.restart_policy.as_deref() != Some("Always") && !records.has_containers {
        Some("it may have finished")
    } else if spec.host_network != Some(true) && !has_address {
        Some("it no longer has its address")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_cached_pod_runs_only_if_the_nodes_records_agree() {
        let (own, other) = ("10.42.0.2".parse().ok(), "10.42.0.3".parse().ok());
        // Columns: the restart policy, `hostNetwork`, whether the pod had started, its `Records`,
        // and whether it may run.
        for (policy, host_network, started, (has_marker, has_containers, address), runs) in [
            ("Always", false, true, (true, true, own), true),
            // A pod that always restarts cannot have finished, so it needs no container records.
            ("Always", false, true, (true, false, own), true),
            // These pods have not started, have no marker, or have lost their address.
            ("Always", false, false, (true, true, own), false),
            ("Always", false, true, (false, true, own), false),
            ("Always", false, true, (true, true, other), false),
            ("Always", false, true, (true, true, None), false),
            // A pod on the host network needs no address.
            ("Always", true, true, (true, true, None), true),
            // A pod that can finish runs only while its containers are recorded.
            ("OnFailure", false, true, (true, true, own), true),
            ("OnFailure", false, true, (true, false, own), false),
            ("Never", true, true, (true, false, None), false),
        ] {
            let spec =
                json!({"restartPolicy": policy, "hostNetwork": host_network, "containers": []});
            let start = started.then_some("2026-01-01T00:00:00Z");
            let pod = json!({"spec": spec, "status": {"startTime": start, "podIP": "10.42.0.2"}});
            let records = Records {
                has_marker,
                has_containers,
                address,
            };
            let reason = reason_to_wait(&from_value(pod.clone()).unwrap(), records);
            assert_eq!(reason.is_none(), runs, "{pod} {records:?}");
        }
    }
}
