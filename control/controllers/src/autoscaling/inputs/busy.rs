//! Tracks which pods are busy, so that a scale-down deletes idle pods first. Next come the pods
//! that have load according to an autoscaler's metrics. Pods to which the Ingress proxy has open
//! requests are deleted last.
//!
//! This is only a hint in the leader's memory. Nothing is stored, and without it pods are ranked as
//! in upstream.

use crate::query::outline::Outline;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use caravel_api::ObjectMetaExt as _;
use caravel_ingress_rules::traffic::LOAD_PERIOD;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a hint is valid. Nodes report once per `LOAD_PERIOD`, so a report is repeated within
/// this time. It is also long enough for a workload's controllers to act on a new replica count.
const LIFETIME: Duration = LOAD_PERIOD.saturating_mul(3);

/// How busy a pod is. The variants are in the order of deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    Idle,
    /// An autoscaler's metrics show that the pod has load.
    Loaded,
    /// A node's Ingress proxy has open requests to the pod.
    Serving,
}

#[derive(Debug, Default)]
pub struct BusyPods {
    /// By node, the time of its proxy's last report and the pod addresses with open requests.
    serving: Mutex<BTreeMap<String, (Instant, BTreeSet<IpAddr>)>>,
    /// By pod UID, when the pod was last measured to have load.
    loaded: Mutex<BTreeMap<String, Instant>>,
}

impl BusyPods {
    /// Replaces the addresses to which a node's proxy has open requests.
    pub fn report(&self, node: &str, addresses: BTreeSet<IpAddr>) {
        let now = Instant::now();
        let mut serving = self.serving.lock();
        serving.retain(|name, (at, _)| name != node && now < *at + LIFETIME);
        if !addresses.is_empty() {
            serving.insert(node.to_owned(), (now, addresses));
        }
    }

    /// Records that the pods in `names` have load, and that the rest of `pods` do not.
    pub(crate) fn record_load(&self, pods: &[Outline<Pod>], names: &BTreeSet<String>) {
        let now = Instant::now();
        let mut loaded = self.loaded.lock();
        loaded.retain(|_, at| now < *at + LIFETIME);
        for pod in pods {
            if names.contains(pod.metadata.name()) {
                loaded.insert(pod.metadata.uid().to_owned(), now);
            } else {
                loaded.remove(pod.metadata.uid());
            }
        }
    }

    pub fn activity(&self, pod: &Pod) -> Activity {
        let now = Instant::now();
        let is_current = |at: &Instant| now < *at + LIFETIME;
        let is_serving = |address: IpAddr| {
            let serving = self.serving.lock();
            serving
                .values()
                .any(|(at, addresses)| is_current(at) && addresses.contains(&address))
        };
        let addresses = pod
            .status
            .iter()
            .flat_map(|status| &status.pod_ips)
            .flatten();
        if addresses
            .filter_map(|address| address.ip.parse().ok())
            .any(is_serving)
        {
            Activity::Serving
        } else if self
            .loaded
            .lock()
            .get(pod.metadata.uid())
            .is_some_and(is_current)
        {
            Activity::Loaded
        } else {
            Activity::Idle
        }
    }
}
