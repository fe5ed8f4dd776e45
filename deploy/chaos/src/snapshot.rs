//! The state of the cluster at one moment, reduced to what a chaos test's report mentions.

use caravel_api::ObjectMetaExt as _;
use caravel_pod::status;
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The kinds of workloads whose pods are expected to become ready again.
const LONG_RUNNING: [&str; 5] = [
    "Deployment",
    "ReplicaSet",
    "ReplicationController",
    "StatefulSet",
    "DaemonSet",
];

#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub nodes: BTreeMap<String, NodeState>,
    /// The pods, by their UIDs.
    pub pods: BTreeMap<String, PodState>,
    /// The text of each warning event, by its UID and resource version.
    pub warnings: BTreeMap<String, String>,
    /// The name of the server that is the leader.
    pub leader: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeState {
    pub is_ready: bool,
    pub address: Option<IpAddr>,
    pub taints: BTreeSet<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct PodState {
    pub namespace: String,
    pub name: String,
    /// The kind and name of the pod's workload: its Deployment, or else its controller, or else the
    /// pod itself.
    pub workload: (String, String),
    pub node: String,
    pub phase: Phase,
    pub restarts: i32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Unschedulable,
    NotReady,
    Ready,
    Terminating,
    Succeeded,
    /// The pod has failed for this reason, which may be empty.
    Failed(String),
}

impl Snapshot {
    pub fn new(nodes: &[Node], pods: &[Pod], warnings: &[Event], leader: Option<String>) -> Self {
        let node = |node: &Node| (node.metadata.name().to_owned(), NodeState::of(node));
        let pod = |pod: &Pod| (pod.metadata.uid().to_owned(), PodState::of(pod));
        Self {
            nodes: nodes.iter().map(node).collect(),
            pods: pods.iter().map(pod).collect(),
            warnings: warnings.iter().map(warning).collect(),
            leader,
        }
    }

    /// The pods of long-running workloads that are starting or terminating.
    pub fn unready(&self) -> Vec<&PodState> {
        let is_unready = |pod: &&PodState| {
            LONG_RUNNING.contains(&pod.workload_kind())
                && matches!(
                    pod.phase,
                    Phase::Unschedulable | Phase::NotReady | Phase::Terminating
                )
        };
        self.pods.values().filter(is_unready).collect()
    }

    /// The pods that a drain of `node` removes. That excludes the pods of DaemonSets, and mirror
    /// pods, whose owner is their Node.
    pub fn to_drain(&self, node: &str) -> Vec<&PodState> {
        let is_drained = |pod: &&PodState| {
            pod.node == node
                && !matches!(pod.workload_kind(), "DaemonSet" | "Node")
                && !matches!(pod.phase, Phase::Succeeded | Phase::Failed(_))
        };
        self.pods.values().filter(is_drained).collect()
    }

    /// Names one way in which the cluster is worse off than `before`.
    pub fn worse_than(&self, before: &Self) -> Option<String> {
        for (name, node) in &self.nodes {
            let Some(earlier) = before.nodes.get(name) else {
                continue;
            };
            if earlier.is_ready && !node.is_ready {
                return Some(format!("{name} is NotReady"));
            }
            if let Some(taint) = node.taints.difference(&earlier.taints).next() {
                return Some(format!("{name} has the taint {taint}"));
            }
        }
        let unready = self.unready();
        let unready_before = before.unready().len();
        if unready.len() <= unready_before {
            return None;
        }
        // Name the first pod beyond the earlier number.
        let pod = unready[unready_before];
        Some(format!(
            "the pod {}/{} is not ready",
            pod.namespace, pod.name
        ))
    }
}

impl NodeState {
    fn of(node: &Node) -> Self {
        let taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
        Self {
            is_ready: caravel_net::node::is_ready(node),
            address: caravel_net::node::addresses(node, "InternalIP")
                .first()
                .copied(),
            taints: taints
                .map(|taint| format!("{}:{}", taint.key, taint.effect))
                .collect(),
        }
    }
}

impl PodState {
    fn workload_kind(&self) -> &str {
        let (kind, _name) = &self.workload;
        kind
    }

    fn of(pod: &Pod) -> Self {
        let statuses = pod
            .status
            .iter()
            .flat_map(|status| &status.container_statuses);
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
        Self {
            namespace: pod.metadata.namespace().to_owned(),
            name: pod.metadata.name().to_owned(),
            workload: workload(pod),
            node: node.unwrap_or_default(),
            phase: phase(pod),
            restarts: statuses.flatten().fold(0, |sum: i32, container| {
                sum.saturating_add(container.restart_count)
            }),
        }
    }
}

fn workload(pod: &Pod) -> (String, String) {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let Some(owner) = owners.find(|owner| owner.controller == Some(true)) else {
        return ("Pod".to_owned(), pod.metadata.name().to_owned());
    };
    // A Deployment appends the hash of its template to the names of its ReplicaSets.
    let labels = pod.metadata.labels.as_ref();
    let hash = labels.and_then(|labels| labels.get("pod-template-hash"));
    match hash.and_then(|hash| owner.name.strip_suffix(&format!("-{hash}"))) {
        Some(name) if owner.kind == "ReplicaSet" => ("Deployment".to_owned(), name.to_owned()),
        _ => (owner.kind.clone(), owner.name.clone()),
    }
}

fn phase(pod: &Pod) -> Phase {
    let scheduled = status::condition(pod, "PodScheduled");
    let reason = pod.status.as_ref().and_then(|status| status.reason.clone());
    match status::phase(pod) {
        "Succeeded" => Phase::Succeeded,
        "Failed" => Phase::Failed(reason.unwrap_or_default()),
        _ if pod.metadata.deletion_timestamp.is_some() => Phase::Terminating,
        _ if status::is_ready(pod) => Phase::Ready,
        _ if scheduled.is_some_and(|condition| condition.status == "False") => Phase::Unschedulable,
        _ => Phase::NotReady,
    }
}

/// Returns the key and the text of an entry of `Snapshot::warnings`.
fn warning(event: &Event) -> (String, String) {
    let about = &event.involved_object;
    let version = event
        .metadata
        .resource_version
        .as_deref()
        .unwrap_or_default();
    let kind = about.kind.as_deref().unwrap_or_default();
    let name = about.name.as_deref().unwrap_or_default();
    let reason = event.reason.as_deref().unwrap_or_default();
    let message = event.message.as_deref().unwrap_or_default();
    (
        format!("{} {version}", event.metadata.uid()),
        format!("warning {reason} for {kind} {name}: {message}"),
    )
}

/// Builds a snapshot from a list of words, each of which is a node or a pod. All pods belong to the
/// Deployment `default/web`.
///
/// ```text
/// n              the Ready node n
/// n:down         a NotReady node; any other suffix is a taint
/// a@n            the ready pod a on the node n
/// a@:pending     a pod without a node
/// a@n:starting   also :terminating; any other suffix is the reason for which the pod failed
/// ```
#[cfg(test)]
pub(crate) fn parse_snapshot(text: &str) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for word in text.split_whitespace() {
        let (subject, state) = word.split_once(':').unwrap_or((word, ""));
        let Some((name, node)) = subject.split_once('@') else {
            let taints = match state {
                "" | "down" => BTreeSet::new(),
                taint => BTreeSet::from([taint.to_owned()]),
            };
            let node = NodeState {
                is_ready: state != "down",
                address: None,
                taints,
            };
            snapshot.nodes.insert(subject.into(), node);
            continue;
        };
        let pod = PodState {
            namespace: "default".into(),
            name: name.into(),
            workload: ("Deployment".into(), "web".into()),
            node: node.into(),
            phase: match state {
                "" => Phase::Ready,
                "starting" => Phase::NotReady,
                "pending" => Phase::Unschedulable,
                "terminating" => Phase::Terminating,
                reason => Phase::Failed(reason.into()),
            },
            restarts: 0,
        };
        snapshot.pods.insert(name.into(), pod);
    }
    snapshot
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_cluster_has_recovered_when_it_is_no_worse_than_before() {
        // `parse_snapshot` explains the notation.
        const RECOVERED: &str = "";
        for (before, now, expected) in [
            // A failed pod does not count, and its replacement is ready.
            ("n a@n", "n b@n a@n:Evicted", RECOVERED),
            // The node was down before too, and as many pods were pending.
            ("n:down a@:pending", "n:down b@:pending", RECOVERED),
            ("n", "n:down", "n is NotReady"),
            ("n", "n:full", "n has the taint full"),
            // A terminating pod counts, even if its replacement is ready.
            (
                "n a@n",
                "n a@n:terminating b@n",
                "the pod default/a is not ready",
            ),
        ] {
            let found = parse_snapshot(now).worse_than(&parse_snapshot(before));
            assert_eq!(found.unwrap_or_default(), expected, "{now}");
        }
    }

    #[test]
    fn a_pods_workload_is_its_deployment_or_its_controller_or_itself() {
        for (kind, name, expected) in [
            // Columns: the kind and name of the pod's controller, and the expected workload.
            ("ReplicaSet", "web-abc", "Deployment web"),
            ("ReplicaSet", "web", "ReplicaSet web"),
            ("StatefulSet", "db-abc", "StatefulSet db-abc"),
            ("", "", "Pod one"),
        ] {
            let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": "1", "controller": !kind.is_empty()});
            let pod = json!({"metadata": {"name": "one", "labels": {"pod-template-hash": "abc"}, "ownerReferences": [owner]}});
            let (kind, name) = workload(&serde_json::from_value(pod).unwrap());
            assert_eq!(format!("{kind} {name}"), expected);
        }
    }
}
