//! The labels that the agent puts on containers in the runtime, from which a restarted daemon
//! recovers its state. This module also formats a pod's name for messages.

use k8s_openapi::api::core::v1::Pod;

pub const CONTAINER: &str = "io.kubernetes.container.name";
pub const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
/// This count determines the CrashLoopBackOff delay.
pub const CONSECUTIVE_RESTARTS: &str = "caravel.io/restart-streak";
pub const IMAGE: &str = "caravel.io/image";
pub const IMAGE_ID: &str = "caravel.io/image-id";
/// The image exactly as the pod spec names it. If the spec's image changes, the container is replaced.
pub const REQUESTED_IMAGE: &str = "caravel.io/image-asked";
pub const STOP_SIGNAL: &str = "caravel.io/stop-signal";
/// The host path of the termination message file.
pub const TERMINATION: &str = "caravel.io/termination-message";
pub const NAMESPACE: &str = "io.kubernetes.pod.namespace";
pub const POD: &str = "io.kubernetes.pod.name";

/// `name_namespace(uid)`, as the kubelet's messages name a pod.
pub(crate) fn pod_format(pod: &Pod) -> String {
    let meta = &pod.metadata;
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    format!(
        "{}_{}({})",
        text(&meta.name),
        text(&meta.namespace),
        text(&meta.uid)
    )
}
