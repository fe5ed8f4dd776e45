//! Decides which unschedulable pods a change requeues, like upstream's queueing hints.
//!
//! An unschedulable pod is *parked* with the plugins that rejected it. Each plugin has a *hint*,
//! which says whether a change can help such a pod. Pods with the same plugins and the same inputs
//! to their hints form a *class*, so a change of a bound pod is checked once for each class. For
//! example, when a pod is deleted, 1,000 replicas that lack CPU are requeued after one check.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

use caravel_api::ObjectName;

use crate::cache::cluster::{Change, Cluster};
use crate::cache::deadline::Deadline;
use crate::cache::pod::PodView;
use crate::decide::Refusal;
use crate::plugins::hint_input::HintInput;
use crate::plugins::{PLUGINS, Plugin};

/// A pod with more affinity terms and spread constraints than this is requeued without checking its
/// hints. The scheduler shares its time fairly among namespaces, but counts only scheduling
/// attempts, and not hints. A pod with costly hints could thus delay the other namespaces.
const MAX_HINTED_TERMS: usize = 64;

#[derive(PartialEq, Eq, Hash)]
enum Class {
    /// The pods with more than [`MAX_HINTED_TERMS`] terms.
    Unhinted,
    /// The name of each plugin that rejected the pods, with the pods' fields that its hint reads.
    Hinted(Vec<(&'static str, HintInput)>),
}

/// The members of each class.
type Classes = HashMap<Class, BTreeSet<ObjectName>>;

struct ParkedPod {
    pod: PodView,
    rejected_by: Vec<&'static Plugin>,
}

impl ParkedPod {
    fn is_hinted(&self) -> bool {
        let terms = self.pod.pod_affinity.required_affinity.len()
            + self.pod.pod_affinity.required_anti_affinity.len()
            + self.pod.spread.len();
        terms <= MAX_HINTED_TERMS
    }

    fn class(&self) -> Class {
        if !self.is_hinted() {
            return Class::Unhinted;
        }
        let inputs = self
            .rejected_by
            .iter()
            .map(|plugin| (plugin.name, (plugin.hint_input)(&self.pod)));
        Class::Hinted(inputs.collect())
    }

    /// Whether the hint of any plugin that rejected the pod says that the change can help.
    fn is_helped(&self, change: Change<'_>) -> bool {
        #[cfg(test)]
        HINT_CHECKS.set(HINT_CHECKS.get() + 1);
        if !self.is_hinted() {
            return true;
        }
        self.rejected_by
            .iter()
            .any(|plugin| (plugin.helps)(&self.pod, change))
    }
}

#[derive(Default)]
pub struct Parked {
    pods: HashMap<ObjectName, ParkedPod>,
    /// The pods with required affinity or spread constraints. Only these can be helped by the
    /// arrival of another pod on a node, which is the most frequent change.
    helped_by_arrivals: Classes,
    /// All other pods.
    others: Classes,
}

impl Parked {
    pub fn add(&mut self, mut pod: PodView, refusal: &Refusal) {
        // Drop the state of the failed attempt, which would keep old objects in memory.
        pod.devices.demand = None;
        pod.deadline = Deadline::default();
        pod.volumes.release_views();
        let has_rejected = |plugin: &&Plugin| {
            refusal
                .verdicts
                .values()
                .any(|verdict| verdict.plugin == plugin.name)
        };
        let rejected_by = PLUGINS.iter().filter(has_rejected).collect();
        let name = pod.name.clone();
        self.remove(&name);
        let parked = ParkedPod { pod, rejected_by };
        let classes = self.classes_for(&parked.pod);
        let members = classes.entry(parked.class()).or_default();
        members.insert(name.clone());
        self.pods.insert(name, parked);
    }

    fn classes_for(&mut self, pod: &PodView) -> &mut Classes {
        if pod.pod_affinity.required_affinity.is_empty() && pod.spread.is_empty() {
            &mut self.others
        } else {
            &mut self.helped_by_arrivals
        }
    }

    pub fn remove(&mut self, name: &ObjectName) {
        let Some(parked) = self.pods.remove(name) else {
            return;
        };
        let classes = self.classes_for(&parked.pod);
        if let Entry::Occupied(mut members) = classes.entry(parked.class()) {
            members.get_mut().remove(name);
            if members.get().is_empty() {
                members.remove();
            }
        }
    }

    /// Removes and returns the pods that are `wanted`.
    pub fn take_if(&mut self, wanted: impl Fn(&PodView) -> bool) -> Vec<ObjectName> {
        self.take_parked_if(|parked| wanted(&parked.pod))
    }

    fn take_parked_if(&mut self, wanted: impl Fn(&ParkedPod) -> bool) -> Vec<ObjectName> {
        let taken = self.pods.iter().filter(|(_, parked)| wanted(parked));
        let names = Vec::from_iter(taken.map(|(name, _)| name.clone()));
        names.iter().for_each(|name| self.remove(name));
        names
    }

    /// Removes and returns the pods that the change can help.
    pub fn take_helped_by(&mut self, change: Change<'_>, cluster: &Cluster) -> Vec<ObjectName> {
        let Change::Pod {
            node,
            before,
            after,
        } = change
        else {
            // A change of a node or of storage is checked for each parked pod.
            return self.take_parked_if(|parked| {
                always_helps(&parked.pod, change, cluster) || parked.is_helped(change)
            });
        };
        // A bound pod has arrived on `node`, has changed, or has left. Each class is checked once.
        let (is_arrival, is_departure) = (before.is_none(), after.is_none());
        let mut names = Vec::new();
        self.collect_helped(&self.helped_by_arrivals, change, &mut names);
        if !is_arrival {
            self.collect_helped(&self.others, change, &mut names);
        }
        // A departure may make room for the pods that are nominated for the node.
        if is_departure {
            for nominee in cluster.nominees(&node.name) {
                if self.pods.contains_key(&nominee.name) {
                    names.push(nominee.name.clone());
                }
            }
        }
        names.iter().for_each(|name| self.remove(name));
        names
    }

    /// Adds the members of each class that the change can help to `names`. The first member stands
    /// for its whole class.
    fn collect_helped(&self, classes: &Classes, change: Change<'_>, names: &mut Vec<ObjectName>) {
        for members in classes.values() {
            if let Some(first) = members.first()
                && self.pods[first].is_helped(change)
            {
                names.extend(members.iter().cloned());
            }
        }
    }
}

/// Whether a change requeues the pod regardless of which plugin rejected it.
fn always_helps(pod: &PodView, change: Change<'_>, cluster: &Cluster) -> bool {
    match change {
        // A new node may suit any pod. If a pod lists its nodes by name, the node must be listed.
        Change::NodeAdded(node) => pod
            .node_rules
            .only()
            .is_none_or(|only| only.contains(node.name.as_str())),
        // A pod is retried when the node for which it is nominated is removed or changes.
        Change::NodeRemoved(node) => cluster.nomination(&pod.name) == Some(node),
        Change::Node { after: node, .. } => cluster.nomination(&pod.name) == Some(&node.name),
        Change::Pod { .. } => false,
        // `claim` is the changed PVC. It is `None` for another storage object, which may help every
        // pod that has a PVC.
        Change::Storage(claim) => pod.uses_claim(claim),
    }
}

#[cfg(test)]
thread_local! {
    /// Counts the calls of `is_helped`.
    pub static HINT_CHECKS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}
