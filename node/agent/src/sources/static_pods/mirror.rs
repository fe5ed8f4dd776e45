//! Keeps exactly one mirror pod in the API for each static pod. A deleted mirror is recreated, and
//! a mirror without a static pod is deleted.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::annotation;
use caravel_node_state::api::{Api, code, message};
use caravel_node_state::events::{Events, Kind};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::PostParams;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::watch;

use super::{DesiredPods, MIRROR};
use crate::pod::steps::status_writer;

/// The delay after a failed create, for example because the namespace does not exist yet.
const RETRY: Duration = Duration::from_secs(10);

/// This node's mirror pods, keyed by the mirror pod's UID. It is `None` until the first list from
/// the API.
pub(crate) type Mirrors = Option<BTreeMap<String, Arc<Pod>>>;

/// If `pod` is a mirror pod, returns the UID of its static pod.
pub(crate) fn static_uid(pod: &Pod) -> Option<&str> {
    annotation(&pod.metadata, MIRROR)
}

#[derive(Clone)]
pub(crate) struct MirrorPods {
    pub node: String,
    pub api: Api,
    pub events: Events,
    pub nodes: Store<Node>,
    /// The static pods that this node should run.
    pub desired: watch::Receiver<DesiredPods>,
    pub mirrors: watch::Receiver<Mirrors>,
}

impl MirrorPods {
    pub async fn run(mut self) -> Infallible {
        loop {
            let desired = self.desired.borrow_and_update().clone();
            let mirrors = self.mirrors.borrow_and_update().clone();
            let settled = match (mirrors, self.nodes.get(&ObjectRef::new(&self.node))) {
                (Some(mirrors), Some(node)) => {
                    Box::pin(self.reconcile(&node, &desired, &mirrors)).await
                }
                _ => false,
            };
            tokio::select! {
                Ok(()) = self.desired.changed() => {}
                Ok(()) = self.mirrors.changed() => {}
                () = tokio::time::sleep(RETRY), if !settled => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Returns false if a mirror pod could not be created.
    async fn reconcile(
        &self,
        node: &Node,
        desired: &DesiredPods,
        mirrors: &BTreeMap<String, Arc<Pod>>,
    ) -> bool {
        for mirror in mirrors.values() {
            let is_terminating = mirror.metadata.deletion_timestamp.is_some();
            let (namespace, name) = (mirror.metadata.namespace(), mirror.metadata.name());
            let is_gone =
                |uid| desired.is_removed(uid) || desired.is_replaced(uid, namespace, name);
            if is_terminating || static_uid(mirror).is_some_and(is_gone) {
                status_writer::delete(&self.api, mirror).await;
            }
        }
        let mut settled = true;
        for (uid, pod) in &desired.pods {
            if mirrors
                .values()
                .any(|mirror| static_uid(mirror) == Some(uid))
            {
                continue;
            }
            // The supervisor reports a stall if this guard is held for too long.
            let _stall_guard = caravel_supervisor::busy();
            let pods = self.api.namespaced::<Pod>(pod.metadata.namespace());
            if let Err(error) = self
                .api
                .request(pods.create(&PostParams::default(), &mirror_of(pod, node)))
                .await
            {
                settled = false;
                // A conflict means that a pod of that name is being deleted, or that the watch has not delivered the new mirror yet.
                if code(&error) != Some(409) {
                    let name = pod.metadata.name();
                    let warning = format!(
                        "the static pod {name} has no mirror pod: {}",
                        message(&error)
                    );
                    self.events
                        .node(node, Kind::Warning, "FailedCreateMirrorPod", warning);
                }
            }
        }
        settled
    }
}

/// Builds the mirror pod of a static pod. The Node owns it.
fn mirror_of(pod: &Pod, node: &Node) -> Pod {
    let mut annotations = pod.metadata.annotations.clone().unwrap_or_default();
    annotations.insert(MIRROR.to_owned(), pod.metadata.uid().to_owned());
    let owner = OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: node.metadata.name().to_owned(),
        uid: node.metadata.uid().to_owned(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    Pod {
        metadata: ObjectMeta {
            name: pod.metadata.name.clone(),
            namespace: pod.metadata.namespace.clone(),
            labels: pod.metadata.labels.clone(),
            annotations: Some(annotations),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: pod.spec.clone(),
        status: None,
    }
}
