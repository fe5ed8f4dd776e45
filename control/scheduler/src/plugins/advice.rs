//! The advice that the command `explain-pending` prints. Each public function belongs to one
//! scheduler filter, and says what a user can do about a node that the filter has rejected for a
//! pod.

use std::collections::BTreeSet;

use caravel_api::Quantity;
use caravel_pod::fencing;
use k8s_openapi::api::core::v1::Taint;

use crate::cache::cluster::NodeView;
use crate::cache::pod::PodView;

pub fn uncordon(_: &PodView, node: &NodeView) -> Vec<String> {
    vec![format!("kubectl uncordon {}", node.name)]
}

pub fn taints(pod: &PodView, node: &NodeView) -> Vec<String> {
    node.untolerated(pod)
        .map(|taint| for_taint(&node.name, taint))
        .collect()
}

/// Never suggests tolerating a taint that reports a node's condition, because the pod would be
/// bound and never run.
fn for_taint(name: &str, taint: &Taint) -> String {
    match taint.key.strip_prefix("node.kubernetes.io/") {
        Some("unschedulable") => format!("kubectl uncordon {name}"),
        Some(state @ ("not-ready" | "unreachable" | "out-of-service")) => {
            format!("the node is {state}: repair or replace it (kubectl describe node {name})")
        }
        Some(state) => format!("the node reports {state}: fix that on the machine"),
        None if taint.key == fencing::TAINT => {
            format!("the node is fenced: repair or replace it (kubectl describe node {name})")
        }
        None => {
            let (key, effect) = (&taint.key, &taint.effect);
            let value = taint
                .value
                .as_ref()
                .map(|value| format!("={value}"))
                .unwrap_or_default();
            format!("tolerate {key}{value}:{effect}, or: kubectl taint node {name} {key}:{effect}-")
        }
    }
}

pub fn labels(pod: &PodView, node: &NodeView) -> Vec<String> {
    let unmet = |rules: &caravel_pod::placement::NodeRules| rules.unmet(&node.name, &node.labels);
    let own = unmet(&pod.node_rules)
        .into_iter()
        .map(|rule| format!("the pod requires {rule}: label the node, or change the pod"));
    let added = unmet(&pod.args.added_affinity).into_iter().map(|rule| {
        format!("the profile requires {rule}: label the node, or change schedulerName")
    });
    own.chain(added).collect()
}

pub fn ports(pod: &PodView, node: &NodeView) -> Vec<String> {
    let holders = node.pods.values().filter(|other| pod.shares_port(other));
    holders
        .map(|other| format!("use another hostPort, or move pod {}", other.name))
        .collect()
}

pub fn resources(pod: &PodView, node: &NodeView) -> Vec<String> {
    let mut advice = Vec::new();
    if node.pods.len() as i64 >= node.max_pods {
        advice.push(format!(
            "the node allows at most {} pods: move one away",
            node.max_pods
        ));
    }
    for (name, wanted) in pod.needs() {
        let allocatable = node.allocatable.get(name);
        let free = allocatable.saturating_sub(node.requested.get(name));
        // An extended resource that the pod gets from a DeviceClass needs no capacity on the node.
        if wanted <= free || pod.devices.class_provides(name, &node.allocatable) {
            continue;
        }
        let show = |amount| match name {
            "cpu" => Quantity::from_milli(amount).canonical(),
            "memory" | "ephemeral-storage" => Quantity::from_bytes(amount).canonical(),
            _ => Quantity::from_value(amount).canonical(),
        };
        let alternative = if allocatable == 0 && name.starts_with("hugepages-") {
            "reserve huge pages on the node".to_owned()
        } else if allocatable == 0 && name.contains('/') {
            "check the name, and that a device plugin or a DeviceClass offers it".to_owned()
        } else if wanted > allocatable {
            "use a larger node".to_owned()
        } else {
            format!("free {}", show(wanted.saturating_sub(free)))
        };
        let (wanted, free, allocatable) = (show(wanted), show(free.max(0)), show(allocatable));
        advice.push(format!(
            "{name}: {wanted} requested, {free} of {allocatable} free; request less, or {alternative}"
        ));
    }
    if !advice.is_empty() {
        advice.extend(
            node.added_pods
                .iter()
                .map(|other| format!("capacity here is reserved for nominated pod {}", other.name)),
        );
    }
    advice
}

/// Advises a pod whose `ReadWriteOncePod` claim is in use by another pod.
pub fn claims(pod: &PodView, _: &NodeView) -> Vec<String> {
    vec![format!(
        "delete the other pod that uses {}",
        pod.volumes.exclusive_claims.join(" or ")
    )]
}

pub fn volumes(pod: &PodView, node: &NodeView) -> Vec<String> {
    let namespace = &pod.name.namespace;
    let unreachable = pod.volumes.unreachable(node.location());
    let mut advice = Vec::from_iter(unreachable.map(|(claim, holder)| match holder {
        Some(holder) => {
            format!("the volume of claim {claim} is on {holder}, so the pod can run only there")
        }
        None => format!("the node affinity of the volume of claim {claim} excludes this node"),
    }));
    if advice.is_empty() {
        let claims = pod.claims.join(" ");
        advice.push(format!(
            "no volume can be bound or provisioned on this node (kubectl -n {namespace} describe pvc {claims})"
        ));
    }
    advice
}

pub fn spread(pod: &PodView, node: &NodeView) -> Vec<String> {
    let keys = pod
        .spread
        .iter()
        .filter(|rule| rule.do_not_schedule)
        .map(|rule| rule.key.as_str());
    let (present, missing): (Vec<_>, Vec<_>) = keys.partition(|key| node.labels.contains_key(*key));
    vec![if missing.is_empty() {
        format!(
            "make room in another {}, raise maxSkew, or use ScheduleAnyway",
            present.join(" or ")
        )
    } else {
        format!("label the node with {}", missing.join(" and "))
    }]
}

pub fn affinity(pod: &PodView, node: &NodeView) -> Vec<String> {
    let conflicting = node.pods.values().filter(|other| {
        pod.conflicting_topology_keys(other)
            .any(|key| node.labels.contains_key(key))
    });
    let moves: BTreeSet<_> = conflicting
        .map(|other| {
            format!(
                "move pod {}, or make the anti-affinity preferred",
                other.name
            )
        })
        .collect();
    if !moves.is_empty() {
        return moves.into_iter().collect();
    }
    if let Some(term) = pod
        .pod_affinity
        .required_affinity
        .iter()
        .find(|term| !node.labels.contains_key(&term.topology_key))
    {
        return vec![format!("label the node with {}", term.topology_key)];
    }
    // Each term is paired with a word for the message: "have a pod" or "have no pod".
    let affinity_terms = pod
        .pod_affinity
        .required_affinity
        .iter()
        .map(|term| ("a", term));
    let anti_affinity_terms = pod
        .pod_affinity
        .required_anti_affinity
        .iter()
        .map(|term| ("no", term));
    let mut advice: Vec<_> = affinity_terms.chain(anti_affinity_terms).map(|(how_many, term)| {
        let (selector, key) = (&term.selector, &term.topology_key);
        format!("have {how_many} pod with {selector} in this node's {key}, or make the rule preferred")
    }).collect();
    if advice.is_empty() {
        advice.push(
            "change the pod's labels, or move the nearby pod whose anti-affinity selects them"
                .to_owned(),
        );
    }
    advice
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fencing_taint_is_neither_to_be_tolerated_nor_removed() {
        let taint = Taint {
            key: fencing::TAINT.to_owned(),
            ..Taint::default()
        };
        assert_eq!(
            for_taint("a", &taint),
            "the node is fenced: repair or replace it (kubectl describe node a)"
        );
    }
}
