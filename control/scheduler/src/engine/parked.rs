//! Unschedulable pods with the plugins that refused them, so that a change wakes only the pods it can help.
//!
//! Upstream: queueing hints.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

use caravel_api::ObjectName;

use crate::cache::cluster::{Change, Cluster};
use crate::cache::deadline::Deadline;
use crate::cache::pod::PodView;
use crate::decide::Refusal;
use crate::plugins::hint_input::HintInput;
use crate::plugins::{PLUGINS, Plugin};

/// A pod with more terms is woken without checking them, since only an attempt is charged to its namespace.
const HINTED_TERMS: usize = 64;

/// The plugins that refused a pod, with their inputs. It is `None` beyond [`HINTED_TERMS`].
type Class = Option<Vec<(&'static str, HintInput)>>;
type Classes = HashMap<Class, BTreeSet<ObjectName>>;

struct Refused {
    pod: PodView,
    plugins: Vec<&'static Plugin>,
}

impl Refused {
    fn is_hinted(&self) -> bool {
        self.pod.pods.near.len() + self.pod.pods.far.len() + self.pod.spread.len() <= HINTED_TERMS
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
        CHECKS.set(CHECKS.get() + 1);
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
    /// Pods that the arrival of another can help. Kept apart, since arrivals are the most frequent change.
    dependent: Classes,
    others: Classes,
}

impl Parked {
    pub fn add(&mut self, mut pod: PodView, refusal: &Refusal) {
        pod.devices.demand = None;
        pod.deadline = Deadline::default();
        pod.volumes.release_views();
        let refused = |plugin: &&Plugin| {
            refusal
                .verdicts
                .values()
                .any(|unfit| unfit.plugin == plugin.name)
        };
        let plugins = PLUGINS.iter().filter(refused).collect();
        let name = pod.name.clone();
        self.remove(&name);
        let refused = Refused { pod, plugins };
        let class = self.classes_of(&refused.pod).entry(refused.class());
        class.or_default().insert(name.clone());
        self.pods.insert(name, refused);
    }

    fn classes_of(&mut self, pod: &PodView) -> &mut Classes {
        if pod.pods.near.is_empty() && pod.spread.is_empty() {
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

    /// Takes out the pods that the change can help.
    pub fn helped(&mut self, change: Change<'_>, cluster: &Cluster) -> Vec<ObjectName> {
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
        let others = before.iter().flat_map(|_| self.others.values());
        let helped = self.dependent.values().chain(others).filter(|class| {
            class
                .first()
                .is_some_and(|name| self.pods[name].is_helped(change))
        });
        let mut names = Vec::from_iter(helped.flatten().cloned());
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

/// Changes that matter whichever plugin refused the pod.
fn always_helps(pod: &PodView, change: Change<'_>, cluster: &Cluster) -> bool {
    match change {
        Change::NodeAdded(node) => pod
            .nodes
            .only()
            .is_none_or(|only| only.contains(node.name.as_str())),
        Change::NodeRemoved(node) => cluster.nomination(&pod.name) == Some(node),
        Change::Node { after: node, .. } => cluster.nomination(&pod.name) == Some(&node.name),
        Change::Pod { .. } => false,
        Change::Storage(claim) => pod.uses(claim),
    }
}

#[cfg(test)]
thread_local! {
    pub static CHECKS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}
