//! Runs static pods until a server has registered the node. Their actors then go on, so no container restarts.
//!
//! Never touches a pod of the API, and rejects no pod for good: one that cannot start yet waits for the server.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_network::PodNetwork;
use k8s_openapi::api::core::v1::{Node, Pod, PodIP, PodStatus};
use tokio::sync::watch;

use super::Bound;
use crate::machine::network::standalone::{self, SavedNetwork};
use crate::machine::network::uplink::Uplink;
use crate::machine::node;
use crate::pod::actor::PodUpdate;

/// With a server, static pods get the variables of Services and the history in their mirror pods.
const WAIT_FOR_SERVER: Duration = Duration::from_secs(10);

impl Bound {
    /// Registers the node, and runs its static pods if that takes long. `None` if the daemon stops first.
    pub async fn register(
        &mut self,
        uplink: &Uplink,
        opened: &watch::Sender<Option<Arc<PodNetwork>>>,
    ) -> Option<Node> {
        let context = self.context.clone();
        let mut registering = Box::pin(node::register(&context));
        if let Ok(node) = tokio::time::timeout(WAIT_FOR_SERVER, &mut registering).await {
            self.registered = node?;
            return Some(self.registered.clone());
        }
        tracing::warn!("no server has registered this node yet: starting its static pods");
        context.standalone.send_replace(true);
        let registering = async {
            let node = registering.await;
            context.standalone.send_replace(false);
            node
        };
        let saved = caravel_host::blocking(|| SavedNetwork::load(&context.config.data_dir));
        // A plugin's network is set up only with a server.
        let saved = saved.filter(|_| !context.config.has_plugin_network());
        let mut statics = self.statics.clone();
        let network = async {
            let Some(saved) = &saved else { return };
            tokio::select! {
                () = context.until_standalone_ends() => return,
                _ = statics.wait_for(|wanted| wanted.pods.values().any(|pod| needs_address(pod))) => {}
            }
            standalone::serve(&context, saved, uplink, opened).await;
        };
        let (node, (), ()) = tokio::join!(
            registering,
            Box::pin(network),
            Box::pin(self.run_standalone(saved.as_ref()))
        );
        self.registered = node?;
        Some(self.registered.clone())
    }

    async fn run_standalone(&mut self, saved: Option<&SavedNetwork>) {
        let mut network = self.context.network.clone();
        while self.context.is_standalone() {
            for (uid, pod) in self.end_removed_statics().pods {
                if !self.actors.contains_key(&uid)
                    && !self.has_ending(&pod)
                    && let Err(reason) = self.start_standalone(&pod, saved).await
                {
                    tracing::info!(pod = pod.metadata.name, reason, "a static pod is waiting");
                }
            }
            tokio::select! {
                () = self.context.until_standalone_ends() => {}
                Some(ended) = self.running.join_next() => self.ended(ended).await,
                Ok(()) = self.statics.changed() => {}
                Ok(()) = network.changed() => {}
            }
        }
    }

    async fn start_standalone(
        &mut self,
        pod: &Pod,
        saved: Option<&SavedNetwork>,
    ) -> Result<(), String> {
        let uid = pod.metadata.uid();
        let policy = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.restart_policy.as_deref());
        if policy != Some("Always")
            && self.leftovers.contains_key(uid)
            && !self.containers.contains_key(uid)
        {
            return Err("only a server knows whether it has finished".into());
        }
        let mut pod = pod.clone();
        if needs_address(&pod) {
            let saved = saved.ok_or("no server has given this node a pod CIDR")?;
            if !saved.allows(pod.metadata.namespace()) {
                return Err("only a server has the NetworkPolicies of its namespace".into());
            }
            let network = self.context.network.borrow().clone();
            let network = network.ok_or("the pod network is not set up yet")?;
            pod.status = status_with_addresses(&network, uid).await;
        }
        if let Some(refusal) = self.refusal(uid, &pod).await {
            return Err(refusal.message);
        }
        self.begin(uid.to_owned(), PodUpdate::new(Arc::new(pod), false), None);
        Ok(())
    }
}

fn needs_address(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network) != Some(true)
}

/// The probes of a pod that is still running need its address, which otherwise comes from its mirror pod.
async fn status_with_addresses(network: &PodNetwork, uid: &str) -> Option<PodStatus> {
    let (_, attached) = network
        .addresses()
        .await
        .into_iter()
        .find(|(holder, _)| holder == uid)?;
    let all = std::iter::once(attached.ip).chain(attached.second_ip);
    Some(PodStatus {
        pod_ip: Some(attached.ip.to_string()),
        pod_ips: Some(all.map(|ip| PodIP { ip: ip.to_string() }).collect()),
        ..PodStatus::default()
    })
}
