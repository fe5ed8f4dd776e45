//! Releases everything that a terminated pod holds, in order, and retries until that succeeds.
//!
//! A pod's *actor* is the task that runs it, like the kubelet's pod worker.

use std::error::Error;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_host::Backoff;
use caravel_network::NetworkError;
use caravel_node_plugins::{CsiError, DraError};
use caravel_runtime::RuntimeError;
use k8s_openapi::api::core::v1::Pod;

use super::{Actor, Executors, StepResult};
use crate::pod::unwind;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(16));

#[derive(Debug, thiserror::Error)]
enum CleanupError {
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Dra(#[from] DraError),
    #[error(transparent)]
    Csi(#[from] CsiError),
    #[error(transparent)]
    Volumes(#[from] std::io::Error),
}

impl Actor {
    /// Tells the DRA drivers to unprepare the pod's ResourceClaims.
    pub(super) fn unprepare_resource_claims(&mut self) {
        self.observed.unprepare_started = true;
        self.spawn(move |executors, pod| async move {
            retry(&pod, || executors.sandboxes.unprepare_claims(&pod)).await;
            StepResult::Finished
        });
    }

    /// Removes all of the pod's containers, including those of earlier runs, and then releases its
    /// network, sandbox and volumes.
    pub(super) fn clean_up(&mut self) {
        self.observed.cleanup_started = true;
        // An attempt is one run of a container.
        let attempts = self.observed.attempts.values().flatten();
        let ids = Vec::from_iter(attempts.map(|attempt| attempt.id.clone()));
        self.spawn(move |executors, pod| async move {
            retry(&pod, || release(&executors, &pod, &ids)).await;
            StepResult::CleanedUp
        });
    }
}

/// Releases the pod from each of the node's subsystems, the `executors`.
async fn release(
    executors: &Executors,
    pod: &Pod,
    containers: &[String],
) -> Result<(), CleanupError> {
    let uid = pod.metadata.uid();
    for id in containers {
        executors.containers.runtime().remove(id).await?;
    }
    executors.network.detach(pod).await?;
    executors.sandboxes.remove(uid).await?;
    // Release the volumes of the PersistentVolumeClaims even if unpreparing the ResourceClaims
    // fails. A missing DRA driver must not keep a volume attached.
    let unprepared = executors.sandboxes.unprepare_claims(pod).await;
    executors.volumes.claims().release(pod).await?;
    unprepared?;
    executors.volumes.tear_down(pod).await?;
    executors.fencing.release(uid)?;
    executors.images.forget(uid);
    executors.network.sync_rules();
    executors.network.sync_policies();
    Ok(())
}

/// Repeats `operation` with back-off until it succeeds. A panic counts as a failure.
async fn retry<E: Error, F: Future<Output = Result<(), E>>>(pod: &Pod, operation: impl Fn() -> F) {
    let mut backoff = BACKOFF;
    while let Err(error) = unwind::catch_panic(operation()).await {
        tracing::warn!(
            pod = pod.metadata.name,
            namespace = pod.metadata.namespace,
            message = error.to_string(),
            "pod not yet cleaned up"
        );
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
