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
/// The revision of a pod that has no resource version. It cannot be a precondition.
const UNKNOWN_REVISION: u64 = 0;
const NO_PRECONDITION: Option<u64> = None;

/// How a status write continues after a conflict.
#[derive(Clone, Copy, Debug)]
enum AfterConflict {
    /// Write again, with this revision as the precondition.
    RetryAt(u64),
    /// Return the conflict, so that the caller computes the status again.
    GiveUp,
}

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

    /// Patches the pod's status, and returns the updated pod, or an empty one if a static pod has
    /// no mirror. `revision` is the newest resource version that the node knows, as a number.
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
        let send = |precondition: Option<u64>| {
            let mut body = body.clone();
            if let Some(expected) = precondition
                && expected != UNKNOWN_REVISION
            {
                body["metadata"]["resourceVersion"] = expected.to_string().into();
            }
            async move {
                self.api
                    .patch_status::<Pod>(meta.namespace(), meta.name(), &body)
                    .await
                    .map(Box::new)
            }
        };
        write_in_order(revision, send, || self.after_conflict(pod, status)).await
    }

    /// Reads the pod again after a conflict. The write is given up if the control plane has
    /// meanwhile given the pod a terminal phase that differs from the one in `status`.
    async fn after_conflict(&self, pod: &Pod, status: &PodStatus) -> kube::Result<AfterConflict> {
        let pods = self.api.namespaced::<Pod>(pod.metadata.namespace());
        let current = self.api.request(pods.get(pod.metadata.name())).await?;
        // A mirror pod has a different UID, and its phase does not apply to the static pod.
        let was_finished_by_others = current.metadata.uid == pod.metadata.uid
            && is_terminal(&current)
            && !is_terminal(pod)
            && status.phase.as_deref() != Some(phase(&current));
        if was_finished_by_others {
            return Ok(AfterConflict::GiveUp);
        }
        let revision = parse_revision(current.metadata.resource_version.as_deref());
        Ok(AfterConflict::RetryAt(revision))
    }

    /// Returns the UID of a static pod's mirror. A pod that merely has the same name does not count.
    async fn mirror_uid(&self, pod: &Pod) -> kube::Result<Option<String>> {
        let meta = &pod.metadata;
        let pods = self.api.namespaced::<Pod>(meta.namespace());
        match self.api.request(pods.get(meta.name())).await {
            Ok(found) if annotation(&found.metadata, MIRROR) == meta.uid.as_deref() => {
                Ok(found.metadata.uid)
            }
            Ok(_) => Ok(None),
            // 403 also means that there is no mirror pod, because a node may read only its own
            // pods.
            Err(error) if matches!(code(&error), Some(403 | 404)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub async fn delete(&self, pod: &Pod) {
        delete(&self.api, pod).await;
    }
}

/// Writes with the resource version as a precondition, and retries on conflicts. A write that timed
/// out, or whose daemon died, may still be applied later. The precondition keeps such a late write
/// from replacing a newer status.
async fn write_in_order<T, W, R>(
    mut revision: u64,
    write: impl Fn(Option<u64>) -> W,
    after_conflict: impl Fn() -> R,
) -> kube::Result<T>
where
    W: Future<Output = kube::Result<T>>,
    R: Future<Output = kube::Result<AfterConflict>>,
{
    for _ in 0..MAX_CONFLICTS {
        match write(Some(revision)).await {
            Err(error) if code(&error) == Some(409) => match after_conflict().await? {
                AfterConflict::RetryAt(current) => revision = current,
                AfterConflict::GiveUp => return Err(error),
            },
            result => return result,
        }
    }
    write(NO_PRECONDITION).await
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
            // The pod is already gone, or the name belongs to a pod with another UID.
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
        use AfterConflict::{GiveUp, RetryAt};
        // The server is at revision 7. Each row has the revision that the node knows, its reaction
        // to a conflict, and the precondition of the accepted write or else the error's code.
        for (known, reaction, expected) in [
            // There is no conflict, so the reaction does not matter.
            (7, GiveUp, Ok(Some(7))),
            (5, RetryAt(7), Ok(Some(7))),
            (9, RetryAt(7), Ok(Some(7))),
            // Every retry conflicts again.
            (5, RetryAt(6), Ok(NO_PRECONDITION)),
            (5, GiveUp, Err(Some(409))),
        ] {
            let write = |precondition: Option<u64>| async move {
                match precondition {
                    None | Some(7) => Ok(precondition),
                    Some(_) => Err(kube::Error::Api(from_value(json!({"code": 409})).unwrap())),
                }
            };
            let accepted = write_in_order(known, write, || async move { Ok(reaction) }).await;
            assert_eq!(
                accepted.map_err(|error| code(&error)),
                expected,
                "{known} {reaction:?}"
            );
        }
    }
}
