//! Applies a pod's `fsGroup` to a mounted volume.

use std::io::ErrorKind::{self, PermissionDenied, ReadOnlyFilesystem, Unsupported};
use std::path::Path;

use caravel_node_state::events::Kind;
use k8s_openapi::api::core::v1::Pod;

use super::volume::Volume;
use super::{Csi, request};

/// Applies the pod's `fsGroup` to the volume mounted at `target`, and emits an Event on failure.
/// The work gets its own thread, because a dead file server would otherwise block a thread of the
/// shared pool forever.
pub(super) async fn apply(
    csi: &Csi,
    pod: &Pod,
    volume: &Volume,
    target: &Path,
) -> std::io::Result<()> {
    if request::fs_group(pod).is_none() {
        return Ok(());
    }
    let applied = loop {
        let (path, pod) = (target.to_owned(), pod.clone());
        let apply = move || caravel_volumes::apply_fs_group(&path, &pod);
        match caravel_volumes::detached(caravel_volumes::Operation::FsGroup, target, apply).await {
            Some(result) => break result,
            // An earlier attempt is still running, or no thread is available.
            None => tokio::time::sleep(std::time::Duration::from_secs(1)).await,
        }
    };
    if let Err(error) = &applied {
        let message = format!("applyFSGroup failed for volume {:?}: {error}", volume.name);
        csi.events.pod(pod, Kind::Warning, "FailedFSGroup", message);
    }
    applied
}

/// Whether a retry may succeed. A file system that denies the change, such as a `root_squash`
/// export, will deny it again.
pub(super) fn is_retryable(kind: ErrorKind) -> bool {
    !matches!(kind, PermissionDenied | ReadOnlyFilesystem | Unsupported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_retried_and_a_refusal_is_not() {
        for (kind, expected) in [
            (PermissionDenied, false),
            (ReadOnlyFilesystem, false),
            (Unsupported, false),
            (ErrorKind::NotConnected, true),
            (ErrorKind::TimedOut, true),
        ] {
            assert_eq!(is_retryable(kind), expected, "{kind}");
        }
    }
}
