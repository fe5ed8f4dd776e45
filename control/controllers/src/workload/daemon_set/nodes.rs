//! Decides which nodes should run a DaemonSet's pod, and builds the pod for a node.
//!
//! Follows `NodeShouldRunDaemonPod` of `pkg/controller/daemon` and
//! `pkg/controller/daemon/util/daemonset_util.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_pod::placement::{NodeRules, is_tolerated};
use caravel_store::{Entry, View};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Taint, Toleration,
};

use crate::workload::{revision, template};

const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
const NODE_NAME: &str = "metadata.name";

/// The taints that every DaemonSet pod tolerates, as key and effect.
const TOLERATED: &[(&str, &str)] = &[
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
/// A pod with `hostNetwork` also tolerates this taint, since it does not need the pod network.
const TOLERATED_ON_HOST: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// Every node, reduced to its name, labels and taints. The store keeps this `View` up to date. Each
/// reconcile of a DaemonSet reads all nodes, and complete Nodes would not fit in the cache of
/// decoded objects.
#[derive(Clone, Default)]
pub struct Placements(pub imbl::OrdMap<String, Arc<Node>>);

impl View for Placements {
    type Kind = Node;

    fn add(&mut self, entry: &Arc<Entry>) {
        let Ok(node) = entry.decode::<Node>() else {
            return;
        };
        let mut reduced = Node::default();
        reduced.metadata.name = Some(entry.meta.name.clone());
        reduced.metadata.labels = Some((*entry.meta.labels).clone());
        reduced.spec.get_or_insert_default().taints =
            node.spec.as_ref().and_then(|spec| spec.taints.clone());
        self.0.insert(entry.meta.name.clone(), Arc::new(reduced));
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.0.remove(&entry.meta.name);
    }
}

/// The node name, node selector, affinity and tolerations of a DaemonSet's template, parsed once for all nodes.
pub struct Rules {
    node: Option<String>,
    selector_and_affinity: NodeRules,
    tolerations: Vec<Toleration>,
}

/// Whether a node should run a DaemonSet's pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fitness {
    /// The node should run a pod (upstream's `shouldRun`).
    pub should_run: bool,
    /// A pod that is already on the node may stay (upstream's `shouldContinueRunning`).
    pub should_continue_running: bool,
}

impl Rules {
    pub fn of(set: &DaemonSet) -> Self {
        let mut spec = set.spec.template.spec.clone().unwrap_or_default();
        add_tolerations(&mut spec);
        Rules {
            node: spec.node_name.clone().filter(|node| !node.is_empty()),
            selector_and_affinity: NodeRules::read(&spec),
            tolerations: spec.tolerations.unwrap_or_default(),
        }
    }

    pub fn fitness(&self, node: &Node) -> Fitness {
        static NO_LABELS: BTreeMap<String, String> = BTreeMap::new();
        let name = node.metadata.name();
        let labels = node.metadata.labels.as_ref().unwrap_or(&NO_LABELS);
        if self.node.as_deref().is_some_and(|only| only != name)
            || !self.selector_and_affinity.allow(name, labels)
        {
            return Fitness {
                should_run: false,
                should_continue_running: false,
            };
        }
        let taints = node
            .spec
            .iter()
            .flat_map(|spec| spec.taints.iter().flatten());
        let is_untolerated = |taint: &&Taint| !is_tolerated(taint, &self.tolerations);
        let untolerated_effects: Vec<&str> = taints
            .filter(is_untolerated)
            .map(|taint| taint.effect.as_str())
            .collect();
        let should_continue_running = !untolerated_effects.contains(&"NoExecute");
        Fitness {
            should_run: should_continue_running && !untolerated_effects.contains(&"NoSchedule"),
            should_continue_running,
        }
    }
}

/// Adds the tolerations that every DaemonSet pod gets.
fn add_tolerations(spec: &mut PodSpec) {
    let on_host = (spec.host_network == Some(true)).then_some(TOLERATED_ON_HOST);
    let tolerations = spec.tolerations.get_or_insert_default();
    for (key, effect) in TOLERATED.iter().copied().chain(on_host) {
        let unlimited = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Toleration::default()
        };
        // This replaces a toleration of the same taint, which may be limited by `tolerationSeconds`.
        let same = |other: &&mut Toleration| {
            (&other.key, &other.operator, &other.effect)
                == (&unlimited.key, &unlimited.operator, &unlimited.effect)
        };
        match tolerations.iter_mut().find(same) {
            Some(existing) => *existing = unlimited,
            None => tolerations.push(unlimited),
        }
    }
}

/// The node that a pod is bound to, or else the node that the pod's node affinity selects by name.
pub fn target(pod: &Pod) -> Option<&str> {
    let spec = pod.spec.as_ref()?;
    if let Some(node) = spec.node_name.as_deref().filter(|node| !node.is_empty()) {
        return Some(node);
    }
    let affinity = spec.affinity.as_ref()?.node_affinity.as_ref()?;
    let required = affinity
        .required_during_scheduling_ignored_during_execution
        .as_ref()?;
    let fields = required.node_selector_terms.iter();
    let mut fields = fields.flat_map(|term| term.match_fields.iter().flatten());
    let named = fields.find(|field| field.key == NODE_NAME && field.operator == "In")?;
    named.values.as_ref()?.first().map(String::as_str)
}

/// Builds the pod for a node. `hash` is the hash of the DaemonSet's current revision. The scheduler
/// binds the pod once it fits on the node.
pub fn pod(set: &DaemonSet, hash: &str, node: &str) -> Pod {
    let mut pod = template::pod(set, &set.spec.template);
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(revision::HASH.to_owned(), hash.to_owned());
    let annotations = set.metadata.annotations.as_ref();
    if let Some(generation) = annotations.and_then(|all| all.get(TEMPLATE_GENERATION)) {
        labels.insert("pod-template-generation".to_owned(), generation.clone());
    }
    let spec = pod.spec.get_or_insert_default();
    add_tolerations(spec);
    let affinity = spec.affinity.get_or_insert_default();
    let affinity = affinity.node_affinity.get_or_insert_default();
    // The template's own required affinity can be replaced, because it was evaluated when the node was chosen.
    affinity.required_during_scheduling_ignored_during_execution = Some(NodeSelector {
        node_selector_terms: vec![NodeSelectorTerm {
            match_fields: Some(vec![NodeSelectorRequirement {
                key: NODE_NAME.to_owned(),
                operator: "In".to_owned(),
                values: Some(vec![node.to_owned()]),
            }]),
            ..NodeSelectorTerm::default()
        }],
    });
    pod
}
