//! Runs static pods while the node is *standalone*: it has started without an API server, and has
//! not registered with one yet. After registration, the same *actors* (the tasks that run the pods)
//! continue, so no container restarts.
//!
//! This code never touches a pod from the API, and rejects no pod permanently. A pod that cannot
//! start yet waits for a server.

use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_network::Attacher;
use caravel_network_sync::SavedNetwork;
use k8s_openapi::api::core::v1::{Pod, PodIP, PodStatus};

use super::BoundPods;
use crate::admission::Refusal;
use crate::config::NodeConfig;
use crate::pod::actor::PodUpdate;

/// Why a static pod waits for a server.
#[derive(Debug, thiserror::Error)]
enum Waiting {
    #[error("only a server knows whether it has finished")]
    MayHaveFinished,
    #[error("no server has given this node a pod CIDR")]
    NoPodCidr,
    #[error("only a server has the NetworkPolicies of its namespace")]
    Policies,
    #[error("the pod network is not set up yet")]
    NoNetwork,
    #[error("{}", .0.message)]
    Refused(Refusal),
}

/// Returns the pod network that an earlier run saved. It is `None` with CNI plugins, whose network
/// needs an API server.
pub(crate) fn saved_network(config: &NodeConfig) -> Option<SavedNetwork> {
    let saved = caravel_host::blocking(|| SavedNetwork::load(&config.data_dir));
    saved.filter(|_| !config.network().has_plugin_network())
}

// `BoundPods` runs the pods that are bound to this node. It has their `actors` by pod UID, and the
// actors' tasks in `running`.
impl BoundPods {
    pub(super) async fn run_until_registered(&mut self) {
        let mut registered = self.inputs.registered.clone();
        loop {
            tokio::select! {
                _ = registered.wait_for(|is_registered| *is_registered) => return,
                () = self.inputs.connectivity.until_standalone() => {}
            }
            let saved = saved_network(&self.inputs.config);
            self.run_standalone(saved.as_ref()).await;
        }
    }

    async fn run_standalone(&mut self, saved: Option<&SavedNetwork>) {
        let mut network = self.inputs.network.clone();
        while self.inputs.connectivity.is_standalone() {
            // Stop the static pods whose manifests are gone, and start the others.
            let remaining = self.stop_removed_static_pods();
            for (uid, pod) in remaining.pods {
                if self.actors.contains_key(&uid) || self.has_terminating_predecessor(&pod) {
                    continue;
                }
                if let Err(reason) = self.start_standalone(&pod, saved).await {
                    tracing::info!(
                        pod = pod.metadata.name,
                        reason = reason.to_string(),
                        "a static pod is waiting"
                    );
                }
            }
            tokio::select! {
                () = self.inputs.connectivity.until_standalone_ends() => {}
                Some(exit) = self.running.join_next() => self.actor_exited(exit).await,
                Ok(()) = self.inputs.desired_static_pods.changed() => {}
                Ok(()) = network.changed() => {}
            }
        }
    }

    async fn start_standalone(
        &mut self,
        pod: &Pod,
        saved: Option<&SavedNetwork>,
    ) -> Result<(), Waiting> {
        let uid = pod.metadata.uid();
        let restart_policy = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.restart_policy.as_deref());
        // The pod has left an IP address or directories on this node (`leftovers`), but the runtime
        // no longer has its containers. So the pod may have run to completion.
        if restart_policy != Some("Always")
            && self.leftovers.contains_key(uid)
            && !self.containers.contains_key(uid)
        {
            return Err(Waiting::MayHaveFinished);
        }
        let mut pod = pod.clone();
        if needs_address(&pod) {
            let saved = saved.ok_or(Waiting::NoPodCidr)?;
            // `allows` is false for a namespace that had NetworkPolicies.
            if !saved.allows(pod.metadata.namespace()) {
                return Err(Waiting::Policies);
            }
            let network = self.inputs.network.borrow().clone();
            let network = network.ok_or(Waiting::NoNetwork)?;
            pod.status = status_with_addresses(&*network, uid).await;
        }
        if let Some(refusal) = self.refusal(uid, &pod).await {
            return Err(Waiting::Refused(refusal));
        }
        let is_object_deleted = false;
        let update = PodUpdate::new(Arc::new(pod), is_object_deleted);
        let no_refusal = None;
        self.start_actor(uid.to_owned(), update, no_refusal);
        Ok(())
    }
}

pub(crate) fn needs_address(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network) != Some(true)
}

/// Builds a status with the pod's existing addresses. The probes of a pod that is still running
/// need these addresses. With an API server, the addresses would come from the mirror pod's status.
async fn status_with_addresses(network: &dyn Attacher, uid: &str) -> Option<PodStatus> {
    let (_, attached) = network
        .addresses()
        .await
        .into_iter()
        .find(|(pod_uid, _)| pod_uid == uid)?;
    let all = std::iter::once(attached.ip).chain(attached.second_ip);
    Some(PodStatus {
        pod_ip: Some(attached.ip.to_string()),
        pod_ips: Some(all.map(|ip| PodIP { ip: ip.to_string() }).collect()),
        ..PodStatus::default()
    })
}
