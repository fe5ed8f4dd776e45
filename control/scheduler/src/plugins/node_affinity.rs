//! `NodeAffinity`: filters nodes by `nodeSelector` and required node affinity, and scores them by
//! preferred node affinity. `pod.node_rules` holds all three. An *unresolvable* verdict means that
//! preemption cannot help.

use super::{Filter, Score, Verdict};
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    let added = &pod.args.added_affinity;
    // Skip the filter if neither the pod nor its profile (`addedAffinity`) restricts the nodes.
    let is_unrestricted = pod.node_rules.allow_any_node() && added.allow_any_node();
    if is_unrestricted {
        return None;
    }
    Some(Box::new(|node| {
        if !added.allow(&node.name, &node.labels) {
            Verdict::unresolvable("node(s) didn't match scheduler-enforced node affinity")
        } else if pod.node_rules.allow(&node.name, &node.labels) {
            Verdict::Fits
        } else {
            Verdict::unresolvable("node(s) didn't match Pod's node affinity/selector")
        }
    }))
}

pub fn score<'a>(pod: &'a PodView, _: &'a Cluster, _: &[&'a NodeView]) -> Option<Score<'a>> {
    let added = &pod.args.added_affinity.preferred;
    if pod.node_rules.preferred.is_empty() && added.is_empty() {
        return None;
    }
    Some(Box::new(|node| {
        pod.node_rules
            .preferred
            .iter()
            .chain(added.iter())
            .filter(|(_, term)| term.matches(&node.name, &node.labels))
            .map(|(weight, _)| weight)
            .sum()
    }))
}
