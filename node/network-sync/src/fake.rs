//! Replaces, in simulations, the node's network components that configure the kernel. Like the real
//! components on a machine where nothing fails, the fake opens the pod network, reports the network
//! as healthy, and reports each revision of the NetworkPolicies as enforced.

use std::sync::Arc;

use caravel_network::links::{Interface, LinkError};
use caravel_network::{Attacher, NetworkConfig, NetworkError};
use caravel_node_state::health::{self, Health, Part};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::Store;
use tokio::sync::{Notify, watch};

use crate::links::desired::own_ranges;
use crate::policies::Policies;
use crate::settings::Settings;
use crate::shared::bridge::Bridge;
use crate::standalone::Standalone;

/// The names of the components that the fake replaces. They configure the kernel if the node has
/// the setting `pod-network: builtin`.
pub const REPLACED: [&str; 8] = [
    "standalone-network",
    "network-links",
    "service-rules",
    "conntrack-limits",
    "peer-probes",
    "network-policy-rules",
    "network-readiness",
    "load-balancer-announcements",
];

/// Opens a fake pod network. It is called when the node gets its pod CIDRs, and when they change.
pub type Open = Arc<dyn Fn(NetworkConfig) -> Result<Arc<dyn Attacher>, NetworkError> + Send + Sync>;

pub fn no_interfaces() -> BoxFuture<'static, Result<Vec<Interface>, LinkError>> {
    Box::pin(async { Ok(Vec::new()) })
}

#[derive(Clone)]
pub(crate) struct FakeKernel {
    pub settings: Arc<Settings>,
    pub nodes: Store<Node>,
    pub changed: Arc<Notify>,
    /// Provides the saved network settings of a node that starts without an API server.
    pub standalone: Standalone,
    /// Hands the opened pod network to the code that starts pods.
    pub bridge: Bridge,
    pub policies: Policies,
    pub health: watch::Sender<Health>,
    pub open: Open,
}

impl FakeKernel {
    pub async fn run(self) -> Result<(), NetworkError> {
        let mut saved_settings = self.standalone.requested.subscribe();
        let opened = self.bridge.for_pods();
        loop {
            // The pod CIDRs of this node's Node object.
            let assigned = own_ranges(&self.settings, &self.nodes);
            let current = opened.borrow().as_ref().map(|network| network.ranges());
            // A node that starts without an API server uses the pod CIDRs that it saved earlier.
            let saved = saved_settings
                .borrow()
                .as_ref()
                .and_then(|saved| saved.pod_cidrs().ok());
            if let Some(ranges) = assigned.or(current).or(saved)
                && current != Some(ranges)
            {
                let config = self.settings.pod_network(ranges, self.settings.mtu);
                self.bridge.publish_to_pods((self.open)(config)?);
            }
            if assigned.is_some() {
                // `None` means that there is no problem to report.
                health::report(&self.health, Part::Network, None);
                health::report(&self.health, Part::Reachability, None);
            }
            let revision = self.policies.received.lock().revision;
            self.policies
                .in_force
                .send_modify(|in_force| in_force.revision = revision);
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = self.policies.changed.notified() => {}
                Ok(()) = saved_settings.changed() => {}
            }
        }
    }
}
