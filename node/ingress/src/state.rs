//! What the proxy knows of the cluster. It is replaced whole, except that pods change in place.

use std::sync::Arc;

use tokio::sync::watch;

use crate::routes::Routes;

/// `None` until the cluster has been read once.
pub(crate) type Current = watch::Sender<Option<Arc<State>>>;

pub(crate) struct State {
    pub routes: Routes,
    /// Whether the class and an Ingress of it exist.
    pub is_needed: bool,
}
