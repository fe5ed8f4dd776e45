//! What the agent knows of the node's offline cache, which its caller keeps and serves (ADR 55).

use std::sync::Arc;

use caravel_node_state::pods::Pods;

#[derive(Clone, Debug)]
pub enum OfflineMode {
    Disabled,
    /// The node has a server, and may have none after its next boot.
    Standby(CachedObjects),
    /// The API client leads to the cache, which is read-only. The agent publishes its pods here, for their endpoints.
    Active(Pods),
}

/// Looks up a ConfigMap or a Secret in the offline cache, by resource, namespace and name.
#[derive(Clone)]
pub struct CachedObjects(pub Arc<Lookup>);

/// Returns the object's JSON, `Some(None)` if it does not exist, and `None` if that is not known.
type Lookup = dyn Fn(&str, &str, &str) -> Option<Option<String>> + Send + Sync;

impl std::fmt::Debug for CachedObjects {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("CachedObjects")
    }
}
