//! Lists the CRI calls that a node refuses, each with its reason. Only the node's own kubelet logic
//! creates and deletes pods and containers, so that they always match the objects in the API.

use tonic::Status;

/// The error for the gRPC call at `path`, or `None` if the call is served or unknown.
pub fn refusal(path: &str) -> Option<Status> {
    let method = path.strip_prefix("/runtime.v1.RuntimeService/")?;
    let refused = |why| Status::failed_precondition(format!("{method} is refused: {why}"));
    let unsupported = |why| Status::unimplemented(format!("{method} is not supported: {why}"));
    Some(match method {
        "RunPodSandbox" | "CreateContainer" | "StartContainer" => refused(
            "a Caravel node runs only the pods of the API and its static pods; create one of those",
        ),
        "RemoveContainer" => refused(
            "an exited container is the node's record of its restarts, and the node deletes it itself; to restart a container, only stop it",
        ),
        "RemovePodSandbox" => refused(
            "the node deletes a sandbox with its pod; delete the pod, or its static manifest; to restart its containers, only stop it",
        ),
        "UpdateContainerResources" | "UpdatePodSandboxResources" => refused(
            "the pod's spec sets its resources; use `kubectl patch pod --subresource resize`",
        ),
        "UpdateRuntimeConfig" => refused("the node takes its pod range from its Node object"),
        "ReopenContainerLog" => refused("the node rotates logs itself"),
        "CheckpointContainer" => unsupported("Caravel does not checkpoint containers"),
        "ListMetricDescriptors" | "ListPodSandboxMetrics" => {
            unsupported("scrape the node's /metrics/cadvisor")
        }
        _ => return None,
    })
}
