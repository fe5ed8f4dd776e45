//! Registers the node at start-up. Most of the agent waits for the registration. If no API server
//! responds in time, the node is *standalone* until one does: it runs its static pods on the pod
//! network that it saved earlier (ADR 53).

use std::time::Duration;

use caravel_network_sync::{Standalone, require_probe};
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::health::Health;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;

use super::registrar::Registrar;
use crate::sources::bound::standalone::{needs_address, saved_network};
use crate::sources::static_pods::DesiredPods;

/// How long to wait for an API server before going standalone. Waiting is worthwhile, because only
/// with a server do static pods get the environment variables of Services, and the restart counts
/// from their mirror pods.
const WAIT_FOR_SERVER: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Registration {
    pub registrar: Registrar,
    pub connectivity: Connectivity,
    pub desired_static_pods: watch::Receiver<DesiredPods>,
    /// Sets up the pod network while the node is standalone.
    pub network: Standalone,
    pub health: watch::Sender<Health>,
    /// The registered Node is sent on this channel before `registered` becomes true.
    pub node: watch::Sender<Node>,
    pub registered: watch::Sender<bool>,
}

impl Registration {
    /// Registers the node, and then sets `registered`. While the node is standalone,
    /// `serve_static_pods` runs alongside the registration.
    pub async fn run(self) {
        // This future retries until the node is registered. If that takes longer than
        // `WAIT_FOR_SERVER`, it marks the node as standalone and keeps trying.
        let register = async {
            let mut attempts = Box::pin(self.registrar.register());
            let node = match tokio::time::timeout(WAIT_FOR_SERVER, &mut attempts).await {
                Ok(node) => node,
                Err(_) => {
                    tracing::warn!(
                        "no server has registered this node yet: starting its static pods"
                    );
                    self.connectivity.set_standalone(true);
                    attempts.await
                }
            };
            self.node.send_replace(node);
            self.connectivity.set_standalone(false);
        };
        let mut register = Box::pin(register);
        tokio::select! {
            biased;
            // `register` has marked the node as standalone, and continues from where it is.
            () = self.connectivity.until_standalone() => {
                tokio::join!(register, self.serve_static_pods());
            }
            // The node was registered in time.
            () = &mut register => {}
        }
        // An offline node has only talked to its local cache of the API, not to an API server.
        if !self.connectivity.is_offline() {
            tracing::info!(node = self.registrar.config.name, "node registered");
        }
        // A Node that is not Ready yet stays so until a connectivity check of the pod network has
        // succeeded.
        require_probe(&self.health, &self.node.borrow());
        self.registered.send_replace(true);
    }

    /// Sets up the saved pod network as soon as a static pod needs an IP address.
    async fn serve_static_pods(&self) {
        let Some(saved) = saved_network(&self.registrar.config) else {
            return;
        };
        let mut desired_static_pods = self.desired_static_pods.clone();
        tokio::select! {
            () = self.connectivity.until_standalone_ends() => return,
            _ = desired_static_pods.wait_for(|desired| desired.pods.values().any(|pod| needs_address(pod))) => {}
        }
        self.network.serve(&saved).await;
    }
}
