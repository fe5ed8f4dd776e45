//! Keeps the annotations on the Node by which other nodes and the leader know its place in the network and its free disk space.

mod free_space;

use std::sync::Arc;
use std::time::Duration;

use caravel_net::node::POD_NETWORK;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::runtime::reflector::{ObjectRef, Store};

use crate::NetworkMode;
use crate::context::NodeContext;

/// Finds what somebody else has changed, and repeats a failed write. It costs no request.
const PERIOD: Duration = Duration::from_secs(5);

/// Never returns.
pub(crate) async fn keep(context: Arc<NodeContext>, nodes: Store<Node>) {
    let mode = match context.config.cni.mode {
        NetworkMode::Builtin => None,
        NetworkMode::Chained => Some("chained"),
        NetworkMode::Cni => Some("cni"),
    };
    context.annotate(POD_NETWORK, mode.map(str::to_owned));
    tokio::join!(write(&context, nodes), free_space::keep(&context));
}

async fn write(context: &NodeContext, nodes: Store<Node>) {
    let (name, mut changes) = (&context.config.name, context.annotations.subscribe());
    let mut was_changed = false;
    loop {
        let wanted = changes.borrow_and_update().clone();
        if let Some(node) = nodes.get(&ObjectRef::new(name)) {
            let has = |key: &str| node.metadata.annotations.as_ref()?.get(key);
            let differs = wanted.iter().any(|(key, value)| has(key) != value.as_ref());
            // The watch may not show the last write yet, which this one takes back.
            if differs || was_changed {
                let patch = serde_json::json!({"metadata": {"annotations": wanted}});
                let (api, params) = (
                    caravel_client::Api::<Node>::all(context.api.client()),
                    PatchParams::default(),
                );
                let written = context
                    .api
                    .request(api.patch(name, &params, &Patch::Merge(&patch)))
                    .await;
                if let Err(error) = written {
                    tracing::warn!(%error, "the node's annotations are not written");
                }
            }
            was_changed = differs;
        }
        was_changed &= tokio::time::timeout(PERIOD, changes.changed())
            .await
            .is_ok();
    }
}
