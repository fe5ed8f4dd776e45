//! Sets up the pod network of a *standalone* node: a node that starts without an API server, and
//! uses the network settings that it saved while it was connected (ADR 53).
//!
//! This code never replaces the routes or rules from the daemon's previous run, whose pods may
//! still be running.
//!
//! The agent calls [`Standalone::serve`] with the saved settings. That wakes
//! `StandaloneNetwork::run`, which reconciles the network until the node is registered.

pub(crate) mod saved;

use std::sync::Arc;
use std::time::Duration;

use caravel_host::blocking;
use caravel_network::firewall::{self, IptablesError};
use caravel_network::services::Nft;
use caravel_network::{FirewallError, NetworkError, PodNetwork, ServiceProxy};
use caravel_node_state::connectivity::Connectivity;
use caravel_supervisor::busy;
use futures::future::OptionFuture;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::sleep;

use crate::links::encryption::Encryption;
use crate::links::uplink::UplinkObserver;
use crate::services::local::LocalRules;
use crate::settings::Settings;
use crate::shared::bridge::Bridge;
use saved::{InvalidCidrs, SavedNetwork};

const RETRY: Duration = Duration::from_secs(10);
/// The delay between a pod's request for new rules and the sync. The rules need the pod's
/// address, which the pod publishes just after the request.
const DEBOUNCE: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error(transparent)]
    Saved(#[from] InvalidCidrs),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Rules(#[from] FirewallError),
    #[error("add rules to iptables: {0}")]
    Iptables(#[from] IptablesError),
}

/// The handle with which static pods request their network.
#[derive(Clone)]
pub struct Standalone {
    connectivity: Connectivity,
    pub(crate) requested: watch::Sender<Option<SavedNetwork>>,
    /// `StandaloneNetwork` holds this lock while it may change the kernel.
    kernel: Arc<Mutex<KernelState>>,
}

/// The result of the first check of the kernel, which is kept if `StandaloneNetwork::run` restarts.
/// Another check would find the rules that `run` wrote, and mistake them for the previous daemon's.
#[derive(Default)]
struct KernelState {
    /// Whether the kernel had no Service rules at first, as after a reboot. Only then does
    /// `StandaloneNetwork` write such rules. It is `None` until that has been checked.
    owns_rules: Option<bool>,
}

impl Standalone {
    pub(crate) fn new(connectivity: Connectivity) -> Self {
        Self {
            connectivity,
            requested: watch::Sender::default(),
            kernel: Arc::default(),
        }
    }

    /// Requests the network's setup. Returns when the node is no longer standalone, and the regular
    /// network loops may take over the kernel.
    pub async fn serve(&self, saved: &SavedNetwork) {
        self.requested.send_replace(Some(saved.clone()));
        self.connectivity.until_standalone_ends().await;
        // Wait for the last reconcile to end.
        drop(self.kernel.lock().await);
    }
}

/// Opens the bridge on request, and reconciles masquerading and host ports until the node is
/// registered.
#[derive(Clone)]
pub(crate) struct StandaloneNetwork {
    pub settings: Arc<Settings>,
    pub standalone: Standalone,
    pub bridge: Bridge,
    pub uplink: UplinkObserver,
    /// The Service rules that need no API server, such as masquerading and host ports.
    pub local: LocalRules,
    pub rules_changed: Arc<Notify>,
}

impl StandaloneNetwork {
    pub async fn run(self) {
        let mut requested = self.standalone.requested.subscribe();
        // Wait for the first call of `serve`.
        drop(requested.wait_for(Option::is_some).await);
        let Some(saved) = requested.borrow().clone() else {
            return;
        };
        let mut kernel = self.standalone.kernel.lock().await;
        let mut proxy = ServiceProxy::new(Nft);
        let owns_rules = *kernel.owns_rules.get_or_insert_with(|| {
            let tables_exist = blocking(|| proxy.tables_exist(self.settings.cluster_cidr));
            // If the check fails, the tables may exist, and so they are left alone.
            matches!(tables_exist, Ok(false))
        });
        // If pod traffic was encrypted before, and the kernel has lost its rules, unencrypted pod
        // traffic must be blocked again.
        let mut encryption =
            (owns_rules && Encryption::was_on(&self.settings)).then(Encryption::new);
        let connectivity = &self.standalone.connectivity;
        while connectivity.is_standalone() {
            let proxy = owns_rules.then_some(&mut proxy);
            if let Err(error) = self.reconcile(&saved, encryption.as_mut(), proxy).await {
                tracing::warn!("cannot set up the network of static pods: {error}");
            }
            // The guard is the nftables table that blocks unencrypted pod traffic. It must be
            // reapplied if another process changes it.
            let guard_changed = encryption
                .as_mut()
                .map(|encryption| encryption.guard.changed());
            tokio::select! {
                () = connectivity.until_standalone_ends() => {}
                Some(()) = OptionFuture::from(guard_changed) => {}
                () = self.rules_changed.notified() => sleep(DEBOUNCE).await,
                () = sleep(RETRY) => {}
            }
        }
    }

    async fn reconcile(
        &self,
        saved: &SavedNetwork,
        encryption: Option<&mut Encryption>,
        proxy: Option<&mut ServiceProxy<Nft>>,
    ) -> Result<(), SetupError> {
        // `busy` tells the supervisor that this task is working, so that it can notice a stall.
        let _stall_guard = busy();
        if let Some(encryption) = encryption {
            encryption.block_clear_text(&self.settings).await?;
        }
        if self.bridge.get().is_none() {
            let config = self.settings.pod_network(saved.pod_cidrs()?, self.mtu());
            let network = PodNetwork::open(config).await?;
            self.bridge.publish(Arc::new(network));
        }
        if let Some(proxy) = proxy {
            blocking(|| self.local.sync(proxy))?;
        }
        blocking(|| firewall::allow(&self.settings.firewall_needs()))?;
        Ok(())
    }

    /// Returns the MTU for pods. An existing bridge keeps its current MTU.
    fn mtu(&self) -> u32 {
        let uplink = self.uplink.last();
        let mut links = uplink.interfaces.iter();
        match links.find(|link| link.name == self.settings.bridge) {
            Some(bridge) => bridge.mtu,
            None => {
                let is_tunnelled = false;
                uplink.pod_mtu(self.settings.mtu, is_tunnelled)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn the_handover_waits_for_registration_and_for_the_running_reconcile() {
        let saved = r#"{"podCidrs": "10.42.0.0/24", "namespacesWithPolicies": []}"#;
        let saved = serde_json::from_str(saved).unwrap();
        let connectivity = Connectivity::default();
        connectivity.set_standalone(true);
        let standalone = Standalone::new(connectivity.clone());
        let mut serving = Box::pin(standalone.serve(&saved));
        assert!(serving.as_mut().now_or_never().is_none());
        assert_eq!(standalone.requested.borrow().as_ref(), Some(&saved));

        let lock_guard = standalone.kernel.lock().await;
        connectivity.set_standalone(false);
        assert!(serving.as_mut().now_or_never().is_none());
        drop(lock_guard);
        assert!(serving.now_or_never().is_some());
    }
}
