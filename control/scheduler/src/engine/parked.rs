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
/// hints. The time of a scheduling attempt counts against a namespace's share of the scheduler.
/// The time spent on hints does not, so hints must stay cheap.
const MAX_HINTED_TERMS: usize = 64;

/// The plugins that rejected a pod, each with the pod's fields that its hint reads. It is `None`
/// for a pod with more than [`MAX_HINTED_TERMS`] terms.
type Class = Option<Vec<(&'static str, HintInput)>>;
type Classes = HashMap<Class, BTreeSet<ObjectName>>;

/// A parked pod, with the plugins that rejected it.
struct Refused {
    pod: PodView,
    plugins: Vec<&'static Plugin>,
}

impl Refused {
    fn is_hinted(&self) -> bool {
        self.pod.pod_affinity.required_affinity.len()
            + self.pod.pod_affinity.required_anti_affinity.len()
            + self.pod.spread.len()
            <= MAX_HINTED_TERMS
    }

    fn class(&self) -> Class {
        let inputs = self
            .plugins
            .iter()
            .map(|plugin| (plugin.name, (plugin.hint_input)(&self.pod)));
        self.is_hinted().then(|| inputs.collect())
    }

    fn is_helped(&self, change: Change<'_>) -> bool {
        #[cfg(test)]
        HINT_CHECKS.set(HINT_CHECKS.get() + 1);
        !self.is_hinted()
            || self
                .plugins
                .iter()
                .any(|plugin| (plugin.helps)(&self.pod, change))
    }
}

#[derive(Default)]
pub struct Parked {
    pods: HashMap<ObjectName, Refused>,
    /// The pods with required affinity or spread constraints, which the binding of another pod (an
    /// *arrival*) can help. They are kept apart, since arrivals are the most frequent change.
    dependent: Classes,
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
                .any(|unfit| unfit.plugin == plugin.name)
        };
        let plugins = PLUGINS.iter().filter(has_rejected).collect();
        let name = pod.name.clone();
        self.remove(&name);
        let refused = Refused { pod, plugins };
        let class = self.classes_of(&refused.pod).entry(refused.class());
        class.or_default().insert(name.clone());
        self.pods.insert(name, refused);
    }

    fn classes_of(&mut self, pod: &PodView) -> &mut Classes {
        if pod.pod_affinity.required_affinity.is_empty() && pod.spread.is_empty() {
            &mut self.others
        } else {
            &mut self.dependent
        }
    }

    pub fn remove(&mut self, name: &ObjectName) {
        if let Some(refused) = self.pods.remove(name)
            && let Entry::Occupied(mut class) = self.classes_of(&refused.pod).entry(refused.class())
        {
            class.get_mut().remove(name);
            if class.get().is_empty() {
                class.remove();
            }
        }
    }

    pub fn take_if(&mut self, wanted: impl Fn(&PodView) -> bool) -> Vec<ObjectName> {
        self.take_refused(|refused| wanted(&refused.pod))
    }

    fn take_refused(&mut self, wanted: impl Fn(&Refused) -> bool) -> Vec<ObjectName> {
        let taken = self.pods.iter().filter(|(_, refused)| wanted(refused));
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
            return self.take_refused(|refused| {
                always_helps(&refused.pod, change, cluster) || refused.is_helped(change)
            });
        };
        // The arrival of a pod (`before` is `None`) cannot help the pods in `others`.
        let others = before.iter().flat_map(|_| self.others.values());
        let helped = self.dependent.values().chain(others).filter(|class| {
            class
                .first()
                .is_some_and(|name| self.pods[name].is_helped(change))
        });
        let mut names = Vec::from_iter(helped.flatten().cloned());
        // A pod has left the node, which may make room for the pods that are nominated for it.
        if after.is_none() {
            let nominees = cluster.nominees(&node.name).map(|pod| &pod.name);
            names.extend(
                nominees
                    .filter(|name| self.pods.contains_key(name))
                    .cloned(),
            );
        }
        names.iter().for_each(|name| self.remove(name));
        names
    }
}

/// Whether a change requeues the pod regardless of which plugin rejected it.
fn always_helps(pod: &PodView, change: Change<'_>, cluster: &Cluster) -> bool {
    match change {
        // `only` has the nodes to which the pod is restricted by name, if it is restricted.
        Change::NodeAdded(node) => pod
            .node_rules
            .only()
            .is_none_or(|only| only.contains(node.name.as_str())),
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
