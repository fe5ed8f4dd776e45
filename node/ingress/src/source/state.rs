//! The Ingress proxy's view of the cluster. Each change replaces the whole `State`, except that the
//! pods of a Service are updated in place.

use std::sync::Arc;

use caravel_ingress_rules::settings::Settings;
use caravel_ingress_rules::shared_ports::SharedPorts;
use tokio::sync::watch;

use crate::routing::gateway::Gateways;
use crate::routing::routes::Routes;

/// The latest state, or `None` until the cluster has been read once.
pub(crate) type Current = watch::Sender<Option<Arc<State>>>;

#[derive(Default)]
pub(crate) struct State {
    pub routes: Routes,
    pub gateways: Gateways,
    pub shared_ports: SharedPorts,
    /// Whether ports 80 and 443 are needed: the built-in IngressClass has an Ingress, or a Gateway
    /// shares those ports.
    pub has_ingresses: bool,
    pub settings: Settings,
}

impl State {
    /// Whether the proxy should listen on `port`.
    pub fn serves(&self, port: u16) -> bool {
        matches!(port, 80 | 443) && self.has_ingresses || self.gateways.ports.contains_key(&port)
    }

    /// Whether the proxy has an Ingress or a Gateway to serve.
    pub fn is_needed(&self) -> bool {
        self.has_ingresses || self.gateways.has_gateways
    }
}
