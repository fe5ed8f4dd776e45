//! `NetworkPolicy`: keeps a pod that a NetworkPolicy selects off stock kubelets, where nothing would
//! enforce the policy. Upstream has no such plugin.

use super::{Filter, Verdict};
use crate::cache::cluster::{Change, Cluster, NodeView};
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    if !pod.avoids_stock_kubelets {
        return None;
    }
    Some(Box::new(|node| {
        if node.is_stock_kubelet {
            Verdict::unresolvable("node(s) didn't enforce the pod's NetworkPolicy")
        } else {
            Verdict::Fits
        }
    }))
}

pub fn helps(_: &PodView, change: Change<'_>) -> bool {
    matches!(change, Change::Node { before, after } if before.is_stock_kubelet && !after.is_stock_kubelet)
}

pub fn advice(_: &PodView, _: &NodeView) -> Vec<String> {
    let advice = "a stock kubelet needs a CNI plugin that enforces NetworkPolicies: install one, and set disable-network-policy on the servers";
    vec![advice.to_owned()]
}
