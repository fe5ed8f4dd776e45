//! Lets autoscalers react to rising load without waiting for the next metrics scrape (ADR 62).
//!
//! The leader keeps a long poll open to each node. The request lists the node's autoscaled pods.
//! The node responds when their CPU usage or a Service's traffic rises, and the affected
//! autoscalers are then evaluated at once.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Kind as _, ObjectName};
use caravel_controllers::autoscaling::Signals;
use caravel_gather::{AfterRound, Listener, Unreadable};
use caravel_scrape::changes::{Changes, LONGEST_POLL, MAX_BYTES, MAX_ITEMS, PATH, Poll};
use caravel_store::Store;
use caravel_usage::Usages;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Pod;

/// The time for connecting and reading, on top of the long poll.
const SLACK: Duration = Duration::from_secs(5);

pub(super) struct LoadChanges {
    pub store: Store,
    /// The CPU and memory usage of nodes and pods, which the metrics API serves.
    pub usages: Arc<Usages>,
    /// Notifies the autoscalers.
    pub signals: Arc<Signals>,
}

impl Listener for LoadChanges {
    fn path(&self) -> &str {
        PATH
    }

    /// The size limit of a response, and the timeout of a poll.
    fn limits(&self) -> (usize, Duration) {
        (MAX_BYTES, LONGEST_POLL + SLACK)
    }

    fn is_needed(&self) -> bool {
        let autoscalers = HorizontalPodAutoscaler::resource_type().prefix(None);
        self.store.snapshot().list(&autoscalers).next().is_some()
    }

    fn request(&self, node: &str, is_first: bool) -> Vec<u8> {
        let snapshot = self.store.snapshot();
        let pod_keys = Pod::resource_type().prefix(None);
        let autoscaled = snapshot.on_node(node).filter(|entry| {
            pod_keys.contains(&entry.key) && !self.signals.autoscalers_of(&entry.meta).is_empty()
        });
        let uids = autoscaled
            .take(MAX_ITEMS)
            .map(|entry| entry.meta.uid.to_string());
        let poll = Poll {
            pods: uids.collect(),
            is_first,
            wait_seconds: LONGEST_POLL.as_secs() as u32,
        };
        poll.to_bytes()
    }

    /// Handles a node's response. Returning a callback (`AfterRound`) requests an extra scrape of
    /// all nodes. The callback runs when that scrape has finished.
    fn consume_response(
        &self,
        node: &str,
        response: &[u8],
    ) -> Result<Option<AfterRound>, Unreadable> {
        let changes = Changes::parse(response).map_err(|error| Unreadable(error.to_string()))?;
        let snapshot = self.store.snapshot();
        // These Services can scale to zero, and have just had a request. `is_waiting` means that
        // requests are waiting for a pod.
        for service in changes.in_use {
            let name = ObjectName::new(service.namespace, service.name);
            self.signals.in_use(&snapshot, &name, service.is_waiting);
        }
        // The node's Ingress proxy has open requests to the pods with these addresses.
        let busy = changes
            .busy
            .iter()
            .filter_map(|address| address.parse().ok());
        self.signals.busy_pods.report(node, busy.collect());
        // `changes.pods` are the pods whose CPU usage has risen. Store their new usage, and
        // evaluate their autoscalers.
        self.usages.apply_rises(node, &changes.pods);
        for rise in &changes.pods {
            let pod = snapshot.entry(&Pod::resource_type().key(&rise.namespace, &rise.name));
            if let Some(pod) = pod.filter(|pod| pod.meta.node.as_deref() == Some(node)) {
                self.signals
                    .evaluate(self.signals.autoscalers_of(&pod.meta));
            }
        }
        // The traffic of these Services and routes has risen. Find the autoscalers that read a
        // metric of one of them. They need new samples, so they are evaluated after an extra
        // scrape.
        let objects = std::collections::BTreeSet::from_iter(changes.objects);
        let autoscalers = Vec::from_iter(objects.into_iter().flat_map(|object| {
            let name = ObjectName::new(object.namespace, object.name);
            Signals::autoscalers_describing(&snapshot, &object.kind, &name)
        }));
        if autoscalers.is_empty() {
            return Ok(None);
        }
        let signals = self.signals.clone();
        Ok(Some(Box::new(move || signals.evaluate(autoscalers))))
    }
}
