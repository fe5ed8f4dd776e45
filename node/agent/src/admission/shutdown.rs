//! Decides which new pods a node rejects while it shuts down. Pure.

use k8s_openapi::api::core::v1::Pod;

use super::Refusal;

/// Rejects a new pod that its controller can replace on another node. Any other pod is accepted,
/// because nothing would replace it, and starts after the next boot.
pub(crate) fn refusal(pod: &Pod) -> Option<Refusal> {
    is_replaced(pod).then(|| Refusal {
        reason: "NodeShutdown".into(),
        message: "Pod was rejected as the node is shutting down.".into(),
    })
}

/// Whether a built-in controller replaces the pod when it fails.
pub(crate) fn is_replaced(pod: &Pod) -> bool {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.any(|owner| {
        let kind = (owner.api_version.as_str(), owner.kind.as_str());
        owner.controller == Some(true)
            && matches!(
                kind,
                ("apps/v1", "ReplicaSet" | "StatefulSet")
                    | ("batch/v1", "Job")
                    | ("v1", "ReplicationController")
            )
    })
}
