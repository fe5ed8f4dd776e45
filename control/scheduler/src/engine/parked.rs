//! Unschedulable pods with the plugins that refused them, so that a change wakes only the pods it can help.
//!
//! Upstream: queueing hints.

use std::collections::HashMap;

use caravel_api::ObjectName;

use crate::cache::cluster::{Change, Cluster};
use crate::cache::deadline::Deadline;
use crate::cache::pod::PodView;
use crate::decide::Refusal;
use crate::plugins::{PLUGINS, Plugin};

/// A pod with more terms is woken without checking them, since only an attempt is charged to its namespace.
const HINTED_TERMS: usize = 64;

type Pods = HashMap<ObjectName, (PodView, Vec<&'static Plugin>)>;

#[derive(Default)]
pub struct Parked {
    /// Pods that the arrival of another can help. Kept apart, since arrivals are the most frequent change.
    dependent: Pods,
    others: Pods,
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
        let pods = if pod.pods.near.is_empty() && pod.spread.is_empty() {
            &mut self.others
        } else {
            &mut self.dependent
        };
        pods.insert(pod.name.clone(), (pod, plugins));
    }

    pub fn remove(&mut self, name: &ObjectName) {
        self.dependent.remove(name);
        self.others.remove(name);
    }

    pub fn take_if(&mut self, wanted: impl Fn(&PodView) -> bool) -> Vec<ObjectName> {
        let lists = [&mut self.dependent, &mut self.others].into_iter();
        let taken = lists.flat_map(|pods| pods.extract_if(|_, (pod, _)| wanted(pod)));
        taken.map(|(name, _)| name).collect()
    }

    /// Takes out the pods that the change can help.
    pub fn helped(&mut self, change: Change<'_>, cluster: &Cluster) -> Vec<ObjectName> {
        let arrival = matches!(change, Change::Pod { before: None, .. });
        let others = (!arrival).then_some(&self.others).into_iter().flatten();
        let names: Vec<ObjectName> = self
            .dependent
            .iter()
            .chain(others)
            .filter(|(_, (pod, plugins))| {
                pod.pods.near.len() + pod.pods.far.len() + pod.spread.len() > HINTED_TERMS
                    || always_helps(pod, change, cluster)
                    || plugins.iter().any(|plugin| (plugin.helps)(pod, change))
            })
            .map(|(name, _)| name.clone())
            .collect();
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
        Change::Node { after: node, .. }
        | Change::Pod {
            node, after: None, ..
        } => cluster.nomination(&pod.name) == Some(&node.name),
        Change::Pod { .. } => false,
        Change::Storage(claim) => pod.uses(claim),
    }
}
