//! Placed pods that no selector can tell apart, counted by node.
//!
//! A selector is then tested once for each ReplicaSet instead of once for each pod.

use std::collections::BTreeMap;

use indexmap::IndexMap;

use crate::affinity::PodRules;

/// What affinity and spreading can see of a pod.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Group {
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
    pub terminating: bool,
    pub rules: PodRules,
}

#[derive(Clone, Debug, Default)]
pub struct Groups(IndexMap<Group, IndexMap<String, i64>>);

impl Groups {
    pub fn add(&mut self, group: Group, node: &str) {
        *self
            .0
            .entry(group)
            .or_default()
            .entry(node.to_owned())
            .or_default() += 1;
    }

    pub fn remove(&mut self, group: &Group, node: &str) {
        let Some(nodes) = self.0.get_mut(group) else {
            return;
        };
        match nodes.get_mut(node) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                nodes.swap_remove(node);
            }
        }
        if nodes.is_empty() {
            self.0.swap_remove(group);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Group, &IndexMap<String, i64>)> {
        self.0.iter()
    }
}
