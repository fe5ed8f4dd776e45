//! Writes a pod's status to the API, and deletes the pod there once it has terminated. A static pod's status goes to its mirror pod.

use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::annotation;
use caravel_node_state::api::{Api, code};
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::pods::is_static;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::api::{DeleteParams, Preconditions};

use crate::pod::patch::patch;

/// The annotation of a mirror pod that holds the UID of its static pod.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETE_RETRY: Duration = Duration::from_secs(2);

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

    pub async fn write(&self, pod: &Pod, status: &PodStatus) -> kube::Result<Box<Pod>> {
        let mut body = patch(pod, status);
        let meta = &pod.metadata;
        if meta.uid.as_deref().is_some_and(is_static) {
            // A new mirror pod gets the status when the watch delivers it.
            let Some(uid) = self.mirror_uid(pod).await? else {
                return Ok(Box::default());
            };
            body["metadata"]["uid"] = uid.into();
        }
        self.api
            .patch_status::<Pod>(meta.namespace(), meta.name(), &body)
            .await
            .map(Box::new)
    }

    /// The UID of a static pod's mirror. Another pod may have the name.
    async fn mirror_uid(&self, pod: &Pod) -> kube::Result<Option<String>> {
        let meta = &pod.metadata;
        let pods = self.api.namespaced::<Pod>(meta.namespace());
        match self.api.request(pods.get(meta.name())).await {
            Ok(found) if annotation(&found.metadata, MIRROR) == meta.uid.as_deref() => {
                Ok(found.metadata.uid)
            }
            // A node may read no pod that is not its own.
            Err(error) if !matches!(code(&error), Some(403 | 404)) => Err(error),
            _ => Ok(None),
        }
    }

    pub async fn delete(&self, pod: &Pod) {
        delete(&self.api, pod).await;
    }
}

/// Deletes the pod unless another has taken its name. Retries until it succeeds.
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
