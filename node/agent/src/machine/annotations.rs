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
    /// Patches the Node whenever its cached copy differs from the wanted annotations.
    ///
    /// The cache may not show the previous write yet, so that comparison alone can miss a change:
    ///
    /// ```text
    /// wanted   cache   API server
    /// B        A       A            B is written
    /// A        A       B            the lagging cache shows no difference, but A must be written
    /// ```
    ///
    /// So if the wanted annotations change within `PERIOD` after a difference was found, they are
    /// written regardless of the cache.
    pub async fn run(self) -> Infallible {
        self.annotations
            .set(POD_NETWORK, pod_network(self.network_mode));
        let name = &self.node;
        let mut changes = self.annotations.subscribe();
        let mut may_cache_lag = false;
        loop {
            let wanted = changes.borrow_and_update().clone();
            if let Some(node) = self.nodes.get(&ObjectRef::new(name)) {
                let cached = |key: &str| node.metadata.annotations.as_ref()?.get(key);
                let differs = wanted
                    .iter()
                    .any(|(key, value)| cached(key) != value.as_ref());
                if differs || may_cache_lag {
                    // The supervisor reports a stall if this guard is held for too long.
                    let _stall_guard = caravel_supervisor::busy();
                    let patch = serde_json::json!({"metadata": {"annotations": wanted}});
                    let node_api = caravel_client::Api::<Node>::all(self.api.client());
                    let params = PatchParams::default();
                    let written = self
                        .api
                        .request(node_api.patch(name, &params, &Patch::Merge(&patch)))
                        .await;
                    if let Err(error) = written {
                        tracing::warn!(%error, "the node's annotations are not written");
                    }
                }
                may_cache_lag = differs;
            }
            let has_timed_out = tokio::time::timeout(PERIOD, changes.changed())
                .await
                .is_err();
            if has_timed_out {
                // The cache has had time to catch up with the last write.
                may_cache_lag = false;
            }
        }
    }
}
