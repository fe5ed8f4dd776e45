//! The reverse of a label query: finds the Services, ReplicaSets or PodDisruptionBudgets that select an object.
//!
//! Selectors are kept in a trie. A selector's *path* is its namespace, followed by its required
//! labels (*terms* such as `app=web`) in sorted order. A search follows only the branches for
//! labels that the object has, so it stays cheap even if all selectors share one label.
//!
//! ```text
//! shop -> app=db                   Service db
//!      -> app=web                  Service web
//!                 -> track=canary  Service canary
//!
//! A pod with only app=web visits shop and shop -> app=web, and finds the Service web.
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;

use caravel_api::{Kind, Meta, ObjectName, Selector};
use caravel_store::{Entry, View, label_term, required_terms};
use imbl::OrdMap;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::cluster::Cluster;

/// A kind that selects objects of its namespace by label.
pub trait Selects: Kind {
    fn selector(&self) -> Selector;
}

/// Parses a workload's selector. An invalid or empty selector, which the API server would refuse,
/// selects nothing.
fn of_workload(selector: Option<&LabelSelector>) -> Selector {
    let parsed = Selector::from_label_selector(selector).ok();
    parsed
        .filter(|selector| !selector.is_empty())
        .unwrap_or_else(Selector::nothing)
}

fn of_map(labels: Option<&BTreeMap<String, String>>) -> Selector {
    let labels = labels.filter(|labels| !labels.is_empty());
    labels.map_or_else(Selector::nothing, Selector::from_map)
}

macro_rules! selects {
    ($($kind:ty: |$object:ident| $selector:expr;)*) => {$(
        impl Selects for $kind {
            fn selector(&self) -> Selector {
                let $object = self;
                $selector
            }
        }
    )*};
}

selects! {
    DaemonSet: |set| of_workload(Some(&set.spec.selector));
    Deployment: |deployment| of_workload(Some(&deployment.spec.selector));
    ReplicaSet: |set| of_workload(Some(&set.spec.selector));
    StatefulSet: |set| of_workload(Some(&set.spec.selector));
    Job: |job| of_workload(job.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
    ReplicationController: |owner| of_map(owner.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
    Service: |service| of_map(service.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
    PodDisruptionBudget: |budget| {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        Selector::from_label_selector(selector).unwrap_or_else(|_| Selector::nothing())
    };
}

/// The objects of kind `K` whose selector matches `object`, in its namespace, sorted by name.
pub fn selecting<K: Selects>(cluster: &Cluster, object: &Meta) -> Vec<ObjectName> {
    let view = cluster.view::<OfKind<K>>();
    view.0.matching(&object.namespace, &object.labels)
}

/// The selectors of objects, searchable by the labels that they match. The trie is stored as a
/// sorted map from `(path, object name)` to the object's selector.
#[derive(Clone, Debug, Default)]
pub struct SelectorTrie(OrdMap<(Vec<String>, String), Arc<Selector>>);

impl SelectorTrie {
    pub fn insert(&mut self, name: &ObjectName, selector: &Selector) {
        let shared = Arc::new(selector.clone());
        for path in paths(&name.namespace, selector) {
            self.0.insert((path, name.name.clone()), shared.clone());
        }
    }

    /// Removes an object. `selector` must equal the selector that was passed to `insert`.
    pub fn remove(&mut self, name: &ObjectName, selector: &Selector) {
        for path in paths(&name.namespace, selector) {
            self.0.remove(&(path, name.name.clone()));
        }
    }

    /// The objects of the namespace whose selectors match `labels`, sorted by name.
    pub fn matching(&self, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<ObjectName> {
        // Return early if the namespace has no selectors.
        let first = self
            .0
            .range((vec![namespace.to_owned()], String::new())..)
            .next();
        if first.is_none_or(|((path, _), _)| path[0] != namespace) {
            return Vec::new();
        }
        let terms = labels.iter().map(|(key, value)| label_term(key, value));
        let terms: BTreeSet<String> = terms.collect();
        let mut names = BTreeSet::new();
        let mut to_visit = vec![vec![namespace.to_owned()]];
        while let Some(path) = to_visit.pop() {
            let start = (path.clone(), String::new());
            let here = self.0.range(start..).take_while(|((at, _), _)| *at == path);
            // A path omits requirements such as `b!=1`, so the whole selector must be checked.
            let matches = here.filter(|(_, selector)| selector.matches(labels));
            names.extend(matches.map(|((_, name), _)| name));
            to_visit.extend(self.branches(&path, &terms));
        }
        let named = |name: &String| ObjectName::new(namespace, name.clone());
        names.into_iter().map(named).collect()
    }

    /// The children of `path` whose last term is in `terms`. This intersects two sorted lists: it
    /// seeks to the first child at or after a term, then to the first term at or after that child,
    /// and so on.
    ///
    /// ```text
    /// terms: a b c e    children: c d
    ///
    /// seek a: finds child c, so term b is skipped
    /// seek c: finds child c, which is a match
    /// seek e: finds no child, so the search ends
    /// ```
    fn branches(&self, path: &[String], terms: &BTreeSet<String>) -> Vec<Vec<String>> {
        let mut branches = Vec::new();
        let mut next = terms.first();
        while let Some(term) = next {
            let branch = [path, std::slice::from_ref(term)].concat();
            let found = self.0.range((branch.clone(), String::new())..).next();
            // `child` is the term after `path` in the found key, if that key is below `path`.
            let below = found.and_then(|((at, _), _)| at.strip_prefix(path)?.first());
            let Some(child) = below else { break };
            // Skip the terms before `child`, and always advance past `term`.
            next = terms
                .range::<String, _>(child..)
                .find(|later| *later > term);
            if child == term {
                branches.push(branch);
            }
        }
        branches
    }
}

/// The paths of a selector in the trie. Normally there is one path: the namespace, then the labels
/// that must have an exact value. If there is no such label, the selector has one path for each
/// value of its first `in` expression.
///
/// ```text
/// track=canary,app=web     [shop, app=web, track=canary]
/// app in (db,web)          [shop, app=db] and [shop, app=web]
/// app!=web                 [shop]
/// ```
fn paths(namespace: &str, selector: &Selector) -> Vec<Vec<String>> {
    if *selector == Selector::nothing() {
        return Vec::new();
    }
    let path = |terms: &[String]| [&[namespace.to_owned()], terms].concat();
    // `required_terms` returns the allowed terms of each `=` or `in` requirement.
    let (single, several): (Vec<_>, Vec<_>) = required_terms(selector)
        .into_iter()
        .partition(|terms| terms.len() == 1);
    match several.first() {
        Some(choices) if single.is_empty() => {
            choices.iter().map(std::slice::from_ref).map(path).collect()
        }
        _ => {
            let mut terms = single.concat();
            terms.sort();
            terms.dedup();
            vec![path(&terms)]
        }
    }
}

/// The trie of the selectors of all objects of kind `K`. It implements `View`, so the store
/// keeps it up to date.
#[derive(Clone)]
struct OfKind<K>(SelectorTrie, PhantomData<K>);

impl<K> Default for OfKind<K> {
    fn default() -> Self {
        OfKind(SelectorTrie::default(), PhantomData)
    }
}

fn selector_of<K: Selects>(entry: &Arc<Entry>) -> Selector {
    let object = entry.decode::<K>();
    object.map_or_else(|_| Selector::nothing(), |object| object.selector())
}

impl<K: Selects> View for OfKind<K> {
    type Kind = K;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.0.insert(&entry.key.object(), &selector_of::<K>(entry));
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.0.remove(&entry.key.object(), &selector_of::<K>(entry));
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const REQUIREMENTS: [&str; 9] = [
        "a=0",
        "a=1",
        "a.b=0",
        "b=1",
        "c=0",
        "a in (0,1)",
        "b in (0,2)",
        "c",
        "b!=1",
    ];

    #[test]
    fn the_trie_agrees_with_a_linear_search() {
        let random = &mut StdRng::seed_from_u64(1);
        let mut trie = SelectorTrie::default();
        let mut all: BTreeMap<ObjectName, Selector> = BTreeMap::new();
        for _ in 0..2000 {
            let namespace = ["n", "nn"][random.random_range(0..2)];
            let name = ObjectName::new(namespace, random.random_range(0..30).to_string());
            let count = random.random_range(0..4);
            let text: Vec<&str> = REQUIREMENTS.sample(random, count).copied().collect();
            let selector = Selector::parse(&text.join(",")).unwrap();
            if let Some(old) = all.insert(name.clone(), selector.clone()) {
                trie.remove(&name, &old);
            }
            trie.insert(&name, &selector);
            let labels: BTreeMap<String, String> = ["a", "a.b", "b", "c"]
                .map(|key| (key.to_owned(), random.random_range(0..3).to_string()))
                .into_iter()
                .filter(|(_, value)| value != "2")
                .collect();
            let expected: Vec<ObjectName> = all
                .iter()
                .filter(|(name, selector)| name.namespace == namespace && selector.matches(&labels))
                .map(|(name, _)| name.clone())
                .collect();
            assert_eq!(trie.matching(namespace, &labels), expected, "{labels:?}");
        }
    }
}
