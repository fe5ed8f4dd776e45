//! The node agent's view of the offline cache, a local copy of API objects that lets a node run its
//! pods without an API server. The code that starts the agent maintains and serves the cache
//! (ADR 55).

use std::sync::Arc;

use caravel_node_state::pods::Pods;

#[derive(Clone, Debug)]
pub enum OfflineMode {
    Disabled,
    /// The node can reach an API server. It fills the cache in case no API server is reachable
    /// after its next boot.
    Standby(CachedObjects),
    /// The node has no API server, so its API client talks to the cache, which is read-only. The
    /// agent publishes its pods in the shared table `Pods`, from which the cache derives the
    /// endpoints of Services.
    Active(Pods),
}

/// Looks up a ConfigMap or a Secret in the offline cache, by resource, namespace and name.
#[derive(Clone)]
pub struct CachedObjects(pub Arc<Lookup>);

/// Returns `Some(Some(json))` for a cached object, `Some(None)` if the object is known not to
/// exist, and `None` if the cache does not know.
type Lookup = dyn Fn(&str, &str, &str) -> Option<Option<String>> + Send + Sync;

impl std::fmt::Debug for CachedObjects {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("CachedObjects")
    }
}
