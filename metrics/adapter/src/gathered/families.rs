//! Tracks which families of metric series exist in each namespace, across all nodes. A [`Family`]
//! is the set of a namespace's series that have the same name and the same label names.
//!
//! Many nodes report the same family, so each family is stored once, with a count of the nodes that
//! have it. The family disappears when that count reaches zero.

use std::collections::HashMap;
use std::sync::Arc;

use caravel_scrape::wire::Family;

use super::pods::Pods;

/// The size limit of one namespace's families, measured by [`Family::size`]. A family counts
/// only once, even if several nodes report it.
const MAX_NAMESPACE_BYTES: usize = 16 << 20;
/// The maximum number of families that are accepted from one node. This limit is higher than the
/// number of series that a node can have.
const MAX_PER_NODE: usize = 200_000;

#[derive(Debug, Default)]
pub(crate) struct Families {
    namespaces: HashMap<String, NamespaceFamilies>,
    /// The families that each node has contributed, by node and then by namespace.
    nodes: HashMap<String, HashMap<String, Vec<Arc<Family>>>>,
    version: u64,
}

/// The families of one namespace.
#[derive(Debug, Default)]
pub(crate) struct NamespaceFamilies {
    /// Each family, with the number of nodes that have it.
    families: HashMap<Arc<Family>, usize>,
    bytes: usize,
    /// Changes whenever a family is added or removed.
    pub version: u64,
}

impl NamespaceFamilies {
    pub fn families(&self) -> Vec<Arc<Family>> {
        self.families.keys().cloned().collect()
    }
}

impl Families {
    /// Returns a number that changes whenever a family is added to or removed from any namespace.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn namespaces(&self) -> impl Iterator<Item = (&String, &NamespaceFamilies)> {
        self.namespaces.iter()
    }

    /// Replaces the families that a node has reported, keeping only those of namespaces in which
    /// the node has `pods`. Returns false if a family was dropped because of a namespace's size
    /// limit.
    pub(super) fn replace(&mut self, node: &str, families: Vec<Family>, pods: &Pods) -> bool {
        let mut added: HashMap<String, Vec<Arc<Family>>> = HashMap::new();
        // Add the new list before releasing the old one. A family that is in both then never
        // reaches a count of zero, and so does not change the version.
        let (mut count, mut is_complete) = (0, true);
        for family in families.into_iter().map(Arc::new) {
            let namespaces: Vec<&String> = match &family.namespace {
                // A node of an earlier release does not send the namespace, so the family is added
                // to every namespace that has pods on the node.
                namespace if namespace.is_empty() => pods.namespaces().collect(),
                namespace if pods.has_any_in(namespace) => vec![namespace],
                // A node may not report families of a namespace in which it has no pod.
                _ => continue,
            };
            for namespace in namespaces.into_iter().take(MAX_PER_NODE - count) {
                count += 1;
                match self.add(namespace, &family) {
                    Some(shared) => added.entry(namespace.clone()).or_default().push(shared),
                    None => is_complete = false,
                }
            }
        }
        for (namespace, old) in self.nodes.remove(node).into_iter().flatten() {
            self.release(&namespace, old);
        }
        if !added.is_empty() {
            self.nodes.insert(node.to_owned(), added);
        }
        is_complete
    }

    /// Counts one more node that has `family`, and returns the copy that all nodes share. Returns
    /// `None` if the namespace is at its size limit.
    fn add(&mut self, namespace: &str, family: &Arc<Family>) -> Option<Arc<Family>> {
        let stored = self.namespaces.get(namespace);
        let known = stored.and_then(|stored| stored.families.get_key_value(family));
        // Only a family that is new to the namespace takes space, and changes the version.
        let size = if known.is_some() { 0 } else { family.size() };
        if stored.map_or(0, |stored| stored.bytes) + size > MAX_NAMESPACE_BYTES {
            return None;
        }
        let shared = known.map_or(family, |(known, _)| known).clone();
        let stored = self.namespaces.entry(namespace.to_owned()).or_default();
        if size > 0 {
            self.version += 1;
            stored.version = self.version;
            stored.bytes += size;
        }
        *stored.families.entry(shared.clone()).or_default() += 1;
        Some(shared)
    }

    /// Counts one node fewer for each of `families`, and removes those that no node has any more.
    fn release(&mut self, namespace: &str, families: Vec<Arc<Family>>) {
        let Some(stored) = self.namespaces.get_mut(namespace) else {
            return;
        };
        for family in families {
            if let Some(count) = stored.families.get_mut(&family) {
                *count -= 1;
                if *count == 0 {
                    stored.families.remove(&family);
                    stored.bytes -= family.size();
                    self.version += 1;
                    stored.version = self.version;
                }
            }
        }
        if stored.families.is_empty() {
            self.namespaces.remove(namespace);
        }
    }
}
