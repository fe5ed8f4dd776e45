//! Queueing hints: each function belongs to one filter. Given a pod that the filter rejected, it
//! returns whether a change in the cluster can make that pod schedulable. A false positive costs
//! one scheduling attempt. A false negative delays the pod until its periodic retry, after five
//! minutes.

use crate::cache::cluster::Change;
use crate::cache::pod::PodView;
use crate::cache::pod_info::PodInfo;

pub fn uncordoned(_: &PodView, change: Change<'_>) -> bool {
    matches!(change, Change::Node { before, after } if before.unschedulable && !after.unschedulable)
}

pub fn taints(pod: &PodView, change: Change<'_>) -> bool {
    matches!(change, Change::Node { before, after }
        if before.taints != after.taints && after.untolerated(pod).next().is_none())
}

pub fn labels(pod: &PodView, change: Change<'_>) -> bool {
    matches!(change, Change::Node { before, after }
        if before.labels != after.labels && pod.node_rules.allow(&after.name, &after.labels))
}

pub fn ports(pod: &PodView, change: Change<'_>) -> bool {
    matches!(change, Change::Pod { before: Some(deleted), after: None, .. } if pod.shares_port(deleted))
}

pub fn claims(pod: &PodView, change: Change<'_>) -> bool {
    match change {
        Change::Pod {
            before: Some(deleted),
            after: None,
            ..
        } => pod.shares_exclusive_claim(deleted),
        Change::NodeRemoved(_) => true,
        _ => false,
    }
}

pub fn resources(pod: &PodView, change: Change<'_>) -> bool {
    let node = match change {
        Change::Node { before, after }
            if before.allocatable != after.allocatable || before.max_pods < after.max_pods =>
        {
            after
        }
        Change::Pod {
            node,
            before: Some(before),
            after,
        } if after.is_none_or(|after| after.requests != before.requests) => node,
        _ => return false,
    };
    // Each request must fit the empty node, unless a DeviceClass provides the resource.
    pod.needs().all(|(name, wanted)| {
        wanted <= node.allocatable.get(name) || pod.devices.class_provides(name, &node.allocatable)
    })
}

pub fn spread(pod: &PodView, change: Change<'_>) -> bool {
    let mut rules = pod.spread.iter().filter(|rule| rule.do_not_schedule);
    match change {
        Change::Node { before, after } => {
            before.labels != after.labels
                || (before.taints != after.taints && rules.any(|rule| rule.honor_taints))
        }
        Change::Pod { before, after, .. } => rules.any(|rule| {
            let counts = |other| pod.spreads_with(rule, other);
            before.is_some_and(counts) != after.is_some_and(counts)
        }),
        Change::NodeAdded(_) | Change::NodeRemoved(_) => true,
        Change::Storage(_) => false,
    }
}

pub fn affinity(pod: &PodView, change: Change<'_>) -> bool {
    match change {
        Change::Node { before, after } => before.labels != after.labels,
        Change::Pod { before, after, .. } => {
            let wanted = |other| pod.affinity_selects(other);
            // The number of anti-affinity conflicts between the two pods.
            let conflicts = |other: Option<&PodInfo>| {
                other.map_or(0, |other| pod.conflicting_topology_keys(other).count())
            };
            // Removing a matching pod may help too. Once no placed pod matches, a pod that matches
            // its own affinity may be scheduled anywhere.
            before.is_some_and(wanted) != after.is_some_and(wanted)
                || conflicts(after) < conflicts(before)
        }
        Change::NodeAdded(_) | Change::NodeRemoved(_) => true,
        Change::Storage(_) => false,
    }
}
