//! Enforces NetworkPolicies. The module `feed` receives them from an API server, and `rules` loads
//! them into the kernel.
//!
//! A new pod waits until it is *covered*: until the kernel's rules include the pod's IP and every
//! policy that is older than the pod.
//!
//! A *revision* is a resource version of the API server. For example, a pod with the resource
//! version 120 waits in [`Policies::cover`] until `feed` has received all policies up to 120, and
//! `rules` has loaded them together with the pod's IP.

pub(crate) mod feed;
pub(crate) mod rules;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_network::policy::ClusterObjects;
use caravel_network::services::delete_flows_of;
use caravel_network::{Attached, FirewallError};
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::pods::is_static;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// A pod waits this long for its policies before it reports an error.
const COVER_TIMEOUT: Duration = Duration::from_secs(20);
const FIRST_REVISION: u64 = 1;

#[derive(Debug, thiserror::Error)]
pub enum CoverError {
    #[error(
        "network policies are not in force: the node has not received them from the API server"
    )]
    NotReceived,
    #[error("network policies are not in force: {0}")]
    NotApplied(#[source] Arc<FirewallError>),
    #[error("remove the tracked connections of {ip}: {source}")]
    Conntrack { ip: IpAddr, source: io::Error },
}

/// The policies that the node has received, and those that are in force. Both survive a restart of
/// the tasks that receive and load them.
#[derive(Clone)]
pub struct Policies {
    connectivity: Connectivity,
    pub(crate) received: Arc<Mutex<Received>>,
    pub(crate) in_force: watch::Sender<InForce>,
    pub(crate) changed: Arc<Notify>,
}

#[derive(Clone, Default)]
pub(crate) struct Received {
    /// `None` until the first stream has delivered a complete snapshot.
    pub objects: Option<Arc<ClusterObjects>>,
    /// Every policy up to this revision is in `objects`. If NetworkPolicy is disabled on this node,
    /// or the API server is too old to send policies, this is `u64::MAX`, so that no pod waits.
    pub revision: u64,
}

/// The policies and pods that the kernel's rules cover.
#[derive(Default)]
pub(crate) struct InForce {
    pub revision: u64,
    /// Maps each pod's UID to its IP and the revision of its namespace's policies. It is `None` if
    /// there is no policy, and only `revision` counts then.
    pods: Option<BTreeMap<String, (IpAddr, u64)>>,
    error: Option<Arc<FirewallError>>,
}

impl InForce {
    fn covers(&self, uid: &str, ip: IpAddr, revision: u64) -> bool {
        match &self.pods {
            None => self.revision >= revision,
            Some(pods) => pods
                .get(uid)
                .is_some_and(|(covered_ip, applied)| *covered_ip == ip && *applied >= revision),
        }
    }
}

impl Policies {
    pub(crate) fn new(connectivity: Connectivity) -> Self {
        Self {
            connectivity,
            received: Arc::default(),
            in_force: watch::Sender::default(),
            changed: Arc::default(),
        }
    }

    /// Requests new rules. A pod calls this when it gets or loses its IP, and when its labels change.
    pub fn request_sync(&self) {
        self.changed.notify_one();
    }

    /// Waits until every policy that is older than the pod is enforced for the pod, and removes old
    /// conntrack entries of the pod's IPs. Call this after the pod has its IP and before any
    /// container starts.
    pub async fn cover(&self, pod: &Pod, attached: Attached) -> Result<(), CoverError> {
        if self.connectivity.is_standalone() {
            // A standalone node, which runs without an API server, starts only pods in namespaces
            // that had no policies, so there is nothing to wait for.
            return Ok(());
        }
        let Attached { ip, second_ip } = attached;
        let uid = pod.metadata.uid();
        // A static pod has no resourceVersion, so it waits only for the first policies to be
        // applied.
        let revision = if is_static(uid) {
            FIRST_REVISION
        } else {
            let version = pod.metadata.resource_version.as_deref();
            version.and_then(|text| text.parse().ok()).unwrap_or(0)
        };
        self.request_sync();
        let mut in_force = self.in_force.subscribe();
        let covered = in_force.wait_for(|in_force| in_force.covers(uid, ip, revision));
        if tokio::time::timeout(COVER_TIMEOUT, covered).await.is_err() {
            let error = in_force.borrow().error.clone();
            return Err(error.map_or(CoverError::NotReceived, CoverError::NotApplied));
        }
        // Without policies, no old connection can bypass one.
        if in_force.borrow().pods.is_none() {
            return Ok(());
        }
        // The rules accept established connections, so a connection of the IP's previous pod would
        // bypass the new pod's policies.
        let mut ips = std::iter::once(ip).chain(second_ip);
        caravel_host::spawn_blocking(move || ips.try_for_each(delete_flows_of))
            .await
            .map_err(|source| CoverError::Conntrack { ip, source })
    }
}
