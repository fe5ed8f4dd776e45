//! What the proxy knows of the cluster. It is replaced whole, except that pods change in place.

use std::sync::Arc;

use caravel_ingress_rules::settings::Settings;
use tokio::sync::watch;

use crate::gateway::Gateways;
use crate::routes::Routes;

/// `None` until the cluster has been read once.
pub(crate) type Current = watch::Sender<Option<Arc<State>>>;

pub(crate) struct State {
    pub routes: Routes,
    pub gateways: Gateways,
    /// Whether the class and an Ingress of it exist.
    pub has_ingresses: bool,
    pub settings: Settings,
}

impl State {
    pub fn is_needed(&self) -> bool {
        self.has_ingresses || self.gateways.exist
    }
}
