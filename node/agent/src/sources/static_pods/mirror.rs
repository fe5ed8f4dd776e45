//! Mirror pods: each static pod has one in the API, which comes back when it is deleted, and no other mirror names this node.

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

/// After a refusal, such as that of a namespace which is not there yet.
const RETRY: Duration = Duration::from_secs(10);

/// The mirror pods of this node by their own UIDs; none until the API has listed them.
pub(crate) type Mirrors = Option<BTreeMap<String, Arc<Pod>>>;

/// The UID of the static pod that this one shows.
pub(crate) fn shows(pod: &Pod) -> Option<&str> {
    annotation(&pod.metadata, MIRROR)
}

#[derive(Clone)]
pub(crate) struct MirrorPods {
    pub node: String,
    pub api: Api,
    pub events: Events,
    pub nodes: Store<Node>,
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
        wanted: &DesiredPods,
        mirrors: &BTreeMap<String, Arc<Pod>>,
    ) -> bool {
        for mirror in mirrors.values() {
            let is_terminating = mirror.metadata.deletion_timestamp.is_some();
            if is_terminating || shows(mirror).is_some_and(|uid| wanted.lacks(uid)) {
                status_writer::delete(&self.api, mirror).await;
            }
        }
        let mut settled = true;
        for (uid, pod) in &wanted.pods {
            if mirrors.values().any(|mirror| shows(mirror) == Some(uid)) {
                continue;
            }
            let _round = caravel_supervisor::busy();
            let pods = self.api.namespaced::<Pod>(pod.metadata.namespace());
            if let Err(error) = self
                .api
                .request(pods.create(&PostParams::default(), &of(pod, node)))
                .await
            {
                settled = false;
                // One of that name is on its way out, or on its way here.
                if code(&error) != Some(409) {
                    let name = pod.metadata.name();
                    let message = format!(
                        "the static pod {name} has no mirror pod: {}",
                        message(&error)
                    );
                    self.events
                        .node(node, Kind::Warning, "FailedCreateMirrorPod", message);
                }
            }
        }
        settled
    }
}

fn of(pod: &Pod, node: &Node) -> Pod {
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
