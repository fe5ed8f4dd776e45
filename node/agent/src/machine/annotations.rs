//! Maintains the Node's annotations, from which other nodes and the control plane learn this node's
//! network details and its free disk space.

pub(crate) mod free_space;

use std::convert::Infallible;
use std::time::Duration;

use caravel_net::node::POD_NETWORK;
use caravel_network_sync::NetworkMode;
use caravel_node_state::annotations::Annotations;
use caravel_node_state::api::Api;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::runtime::reflector::{ObjectRef, Store};

/// How often the cached Node is compared with the wanted annotations, to undo other clients' changes and to retry a failed write. The
/// comparison needs no API request.
const PERIOD: Duration = Duration::from_secs(5);

/// The value of the annotation `POD_NETWORK`. A node with the built-in pod network has no such
/// annotation.
fn pod_network(mode: NetworkMode) -> Option<String> {
    match mode {
        NetworkMode::Builtin => None,
        NetworkMode::Chained => Some("chained".into()),
        NetworkMode::Cni => Some("cni".into()),
    }
}

#[derive(Clone)]
pub(crate) struct Annotator {
    pub node: String,
    pub network_mode: NetworkMode,
    pub api: Api,
    /// The wanted annotations, which other tasks of the node set. A value of `None` removes one.
    pub annotations: Annotations,
    pub nodes: Store<Node>,
}

impl Annotator {
    pub async fn run(self) -> Infallible {
        self.annotations
            .set(POD_NETWORK, pod_network(self.network_mode));
        let name = &self.node;
        let mut changes = self.annotations.subscribe();
        let mut changed_after_write = false;
        loop {
            let wanted = changes.borrow_and_update().clone();
            if let Some(node) = self.nodes.get(&ObjectRef::new(name)) {
                let has = |key: &str| node.metadata.annotations.as_ref()?.get(key);
                let differs = wanted.iter().any(|(key, value)| has(key) != value.as_ref());
                // `differs` compares with the cached Node, which may not show the previous write
                // yet. So also write if the wanted values changed right after that write.
                if differs || changed_after_write {
                    // The supervisor reports a stall if this guard is held for too long.
                    let _stall_guard = caravel_supervisor::busy();
                    let patch = serde_json::json!({"metadata": {"annotations": wanted}});
                    let (api, params) = (
                        caravel_client::Api::<Node>::all(self.api.client()),
                        PatchParams::default(),
                    );
                    let written = self
                        .api
                        .request(api.patch(name, &params, &Patch::Merge(&patch)))
                        .await;
                    if let Err(error) = written {
                        tracing::warn!(%error, "the node's annotations are not written");
                    }
                }
                // This stays true only if the wanted values change before the wait below times out.
                changed_after_write = differs;
            }
            changed_after_write &= tokio::time::timeout(PERIOD, changes.changed())
                .await
                .is_ok();
        }
    }
}
