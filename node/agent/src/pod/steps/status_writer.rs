//! Writes a pod's status to the API, and deletes the Pod object once it has terminated. A static
//! pod's status goes to its mirror pod.

use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::annotation;
use caravel_node_state::api::{Api, code};
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::pods::is_static;
use caravel_pod::status::{is_terminal, phase};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::api::{DeleteParams, Preconditions};

use crate::objects::watch_manager::parse_revision;
use crate::pod::status::patch::patch;

/// The annotation of a mirror pod that holds the UID of its static pod.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETE_RETRY: Duration = Duration::from_secs(2);
/// After this many conflicts a status is written without a precondition, so that another client
/// that keeps updating the pod cannot block the node's write forever.
const MAX_CONFLICTS: usize = 4;

#[derive(Clone)]
pub(crate) struct StatusWriter {
    api: Api,
    connectivity: Connectivity,
}

impl StatusWriter {
    pub fn new(api: Api, connectivity: Connectivity) -> Self {
        Self { api, connectivity }
    }

    pub fn connectivity(&self) -> &Connectivity {
        &self.connectivity
    }

    /// Patches the pod's status, and returns the updated pod. `revision` is the newest resource version that the node knows.
    pub async fn write(
        &self,
        pod: &Pod,
        status: &PodStatus,
        revision: u64,
    ) -> kube::Result<Box<Pod>> {
        let mut body = patch(pod, status);
        let meta = &pod.metadata;
        if meta.uid.as_deref().is_some_and(is_static) {
            // If the mirror pod does not exist yet, skip the write. The status is written again
            // when the watch delivers the new mirror.
            let Some(uid) = self.mirror_uid(pod).await? else {
                return Ok(Box::default());
            };
            body["metadata"]["uid"] = uid.into();
        }
        let send = |revision: Option<u64>| {
            let mut body = body.clone();
            if let Some(revision) = revision.filter(|revision| *revision != 0) {
                body["metadata"]["resourceVersion"] = revision.to_string().into();
            }
            async move {
                self.api
                    .patch_status::<Pod>(meta.namespace(), meta.name(), &body)
                    .await
                    .map(Box::new)
            }
        };
        write_in_order(revision, send, || self.current_revision(pod, status)).await
    }

    /// Reads the pod's resource version after a conflict. Returns `None` if the control plane has
    /// meanwhile given the pod a terminal phase that differs from the one in `status`. The status
    /// must then be computed again.
    async fn current_revision(&self, pod: &Pod, status: &PodStatus) -> kube::Result<Option<u64>> {
        let pods = self.api.namespaced::<Pod>(pod.metadata.namespace());
        let current = self.api.request(pods.get(pod.metadata.name())).await?;
        // A mirror pod has a different UID, and its phase does not apply to the static pod.
        let was_finished_by_others = current.metadata.uid == pod.metadata.uid
            && is_terminal(&current)
            && !is_terminal(pod)
            && status.phase.as_deref() != Some(phase(&current));
        Ok((!was_finished_by_others)
            .then(|| parse_revision(current.metadata.resource_version.as_deref())))
    }

    /// Returns the UID of a static pod's mirror. A pod that merely has the same name does not count.
    async fn mirror_uid(&self, pod: &Pod) -> kube::Result<Option<String>> {
        let meta = &pod.metadata;
        let pods = self.api.namespaced::<Pod>(meta.namespace());
        match self.api.request(pods.get(meta.name())).await {
            Ok(found) if annotation(&found.metadata, MIRROR) == meta.uid.as_deref() => {
                Ok(found.metadata.uid)
            }
            // 403 also means that there is no mirror pod, because a node may read only its own
            // pods.
            Err(error) if !matches!(code(&error), Some(403 | 404)) => Err(error),
            _ => Ok(None),
        }
    }

    pub async fn delete(&self, pod: &Pod) {
        delete(&self.api, pod).await;
    }
}

/// Writes with the resource version as a precondition, and retries on conflicts. A write that timed out, or whose daemon died, may still be
/// applied later, and the precondition keeps such a late write from replacing a newer status.
async fn write_in_order<T, W, R>(
    mut revision: u64,
    write: impl Fn(Option<u64>) -> W,
    read_revision: impl Fn() -> R,
) -> kube::Result<T>
where
    W: Future<Output = kube::Result<T>>,
    R: Future<Output = kube::Result<Option<u64>>>,
{
    for _ in 0..MAX_CONFLICTS {
        match write(Some(revision)).await {
            Err(error) if code(&error) == Some(409) => {
                revision = read_revision().await?.ok_or(error)?
            }
            result => return result,
        }
    }
    write(None).await
}

/// Deletes the pod, unless its name now belongs to another pod. Retries until it succeeds.
pub(crate) async fn delete(api: &Api, pod: &Pod) {
    let meta = &pod.metadata;
    let pods = api.namespaced::<Pod>(meta.namespace());
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(Preconditions {
            uid: meta.uid.clone(),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    loop {
        match api.request(pods.delete(meta.name(), &params)).await {
            Ok(_) => return,
            Err(error) if matches!(code(&error), Some(404 | 409)) => return,
            Err(error) => {
                tracing::warn!(pod = meta.name, namespace = meta.namespace, %error, "pod not yet deleted")
            }
        }
        tokio::time::sleep(DELETE_RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[tokio::test]
    async fn a_write_has_a_precondition_unless_conflicts_persist() {
        // The server is at revision 7. Each row has the revision that the node knows, the revision
        // that the node reads after a conflict, and the precondition of the accepted write.
        for (known, read, expected) in [
            (7, None, Ok(Some(7))),
            (5, Some(7), Ok(Some(7))),
            (9, Some(7), Ok(Some(7))),
            (5, Some(6), Ok(None)),
            (5, None, Err(Some(409))),
        ] {
            let write = |revision: Option<u64>| async move {
                match revision {
                    None | Some(7) => Ok(revision),
                    Some(_) => Err(kube::Error::Api(from_value(json!({"code": 409})).unwrap())),
                }
            };
            let accepted = write_in_order(known, write, || async move { Ok(read) }).await;
            assert_eq!(
                accepted.map_err(|error| code(&error)),
                expected,
                "{known} {read:?}"
            );
        }
    }
}
