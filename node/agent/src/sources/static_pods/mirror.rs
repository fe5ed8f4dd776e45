//! Mirror pods: each static pod has one in the API, which comes back when it is deleted, and no other mirror names this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::annotation;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::PostParams;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::watch;

use super::{DesiredPods, MIRROR};
use crate::context::NodeContext;
use crate::pod::steps;
use crate::sources::api::{code, told};
use crate::status::events::Kind;

/// After a refusal, such as that of a namespace which is not there yet.
const AGAIN: Duration = Duration::from_secs(10);

/// The mirror pods of this node by their own UIDs; none until the API has listed them.
pub(crate) type Mirrors = Option<BTreeMap<String, Arc<Pod>>>;

/// The UID of the static pod that this one shows.
pub(crate) fn shows(pod: &Pod) -> Option<&str> {
    annotation(&pod.metadata, MIRROR)
}

/// The UID of a static pod's mirror. Another pod may have the name.
pub(crate) async fn uid_of(context: &NodeContext, pod: &Pod) -> kube::Result<Option<String>> {
    let meta = &pod.metadata;
    let pods = context.api.namespaced::<Pod>(meta.namespace());
    match context.api.request(pods.get(meta.name())).await {
        Ok(found) if shows(&found) == meta.uid.as_deref() => Ok(found.metadata.uid),
        // A node may read no pod that is not its own.
        Err(error) if !matches!(code(&error), Some(403 | 404)) => Err(error),
        _ => Ok(None),
    }
}

/// Until the daemon ends.
pub(crate) async fn keep(
    context: Arc<NodeContext>,
    nodes: Store<Node>,
    mut wanted: watch::Receiver<DesiredPods>,
    mut mirrors: watch::Receiver<Mirrors>,
) {
    loop {
        let (pods, known) = (
            wanted.borrow_and_update().clone(),
            mirrors.borrow_and_update().clone(),
        );
        let node = nodes.get(&ObjectRef::new(&context.config.name));
        let round = async {
            let settled = match (known, node) {
                (Some(known), Some(node)) => settle(&context, &node, &pods, &known).await,
                _ => false,
            };
            tokio::select! {
                Ok(()) = wanted.changed() => {}
                Ok(()) = mirrors.changed() => {}
                () = tokio::time::sleep(AGAIN), if !settled => {}
                else => std::future::pending().await,
            }
        };
        tokio::select! {
            () = context.shutdown.cancelled() => return,
            () = Box::pin(round) => {}
        }
    }
}

/// False if something was refused.
async fn settle(
    context: &NodeContext,
    node: &Node,
    wanted: &DesiredPods,
    mirrors: &BTreeMap<String, Arc<Pod>>,
) -> bool {
    for mirror in mirrors.values() {
        let is_going = mirror.metadata.deletion_timestamp.is_some();
        if is_going || shows(mirror).is_some_and(|uid| wanted.lacks(uid)) {
            steps::delete(context, mirror).await;
        }
    }
    let mut settled = true;
    for (uid, pod) in &wanted.pods {
        if mirrors.values().any(|mirror| shows(mirror) == Some(uid)) {
            continue;
        }
        let pods = context.api.namespaced::<Pod>(pod.metadata.namespace());
        if let Err(error) = context
            .api
            .request(pods.create(&PostParams::default(), &of(pod, node)))
            .await
        {
            settled = false;
            // One of that name is on its way out, or on its way here.
            if code(&error) != Some(409) {
                let name = pod.metadata.name();
                let message = format!("the static pod {name} has no mirror pod: {}", told(&error));
                context
                    .events
                    .node(node, Kind::Warning, "FailedCreateMirrorPod", message);
            }
        }
    }
    settled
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
