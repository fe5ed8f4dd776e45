//! A workload's pod, represented by its stored entry and a cached summary of its status. The whole
//! pod is decoded only when the workload acts on it.

use std::sync::Arc;

use caravel_api::Selector;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::Cluster;
use crate::query::ownership::OwnerId;
use crate::query::pod_summary::PodSummary;
use crate::workload::adoption;

#[derive(Clone, Copy)]
pub struct LazyPod<'a> {
    pub(crate) entry: &'a Arc<Entry>,
    pub(crate) summary: &'a PodSummary,
}

impl<'a> LazyPod<'a> {
    /// Returns two lists, each in key order. The first has the pods that `owner` controls and that
    /// still match its selector. The second has the pods that it might adopt or release.
    /// Undecodable pods are skipped.
    pub fn all(
        cluster: &'a Cluster,
        owner: OwnerId<'a>,
        selector: &Selector,
    ) -> (Vec<Self>, Vec<Self>) {
        // A candidate either is controlled by `owner`, or has no controller.
        let entries = adoption::candidate_entries::<Pod>(cluster, owner, selector).into_iter();
        entries
            .filter_map(|entry| PodSummary::of(entry).map(|summary| LazyPod { entry, summary }))
            .partition(|pod| {
                pod.entry.meta.controller().is_some() && selector.matches(&pod.entry.meta.labels)
            })
    }

    pub fn decode(self) -> Option<Arc<Pod>> {
        self.entry.decode().ok()
    }

    pub fn node(self) -> Option<&'a str> {
        self.entry
            .meta
            .node
            .as_deref()
            .filter(|node| !node.is_empty())
    }

    pub fn is_terminating(&self) -> bool {
        self.entry.meta.is_terminating()
    }

    pub fn is_active(&self) -> bool {
        !self.summary.is_terminal && !self.is_terminating()
    }
}
