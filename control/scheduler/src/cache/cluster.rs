//! The scheduler's cache of nodes and their pods, updated incrementally.
//!
//! A scheduled pod is assumed to be on its node before the store shows the binding. Until then, an
//! event that shows the pod without a node does not remove it. Upstream:
//! `pkg/scheduler/backend/cache`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use caravel_api::{ObjectMetaExt, ObjectName, Quantity, Selector};
use caravel_pod::placement::is_tolerated;
use indexmap::IndexMap;
use k8s_openapi::api::core::v1::{Node, Taint};

use crate::cache::groups::{Group, Groups};
use crate::cache::pod::PodView;
use crate::cache::pod_info::{HostPort, PodInfo};
use crate::cache::resources::Amounts;
use crate::devices::Inventory;
use crate::volumes::Location;

#[derive(Clone, Debug, Default)]
pub struct NodeView {
    pub name: String,
    /// Is there such a node, or only pods that name it?
    pub known: bool,
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    pub unschedulable: bool,
    pub allocatable: Amounts,
    pub max_pods: i64,
    pub pods: BTreeMap<Arc<ObjectName>, Arc<PodInfo>>,
    /// The number of its pods of each priority.
    pub priorities: BTreeMap<i32, u32>,
    /// What its pods ask for together.
    pub requested: Amounts,
    /// The same, with assumed amounts where pods ask for nothing.
    pub assumed: Amounts,
    pub ports: Vec<HostPort>,
    /// In a trial copy: the pods taken off and the nominated pods put on. Filters correct their counts by them.
    pub gone: Vec<Arc<PodInfo>>,
    pub coming: Vec<Arc<PodInfo>>,
}

/// What may help an unschedulable pod.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    NodeAdded(&'a NodeView),
    NodeRemoved(&'a str),
    Node {
        before: &'a NodeView,
        after: &'a NodeView,
    },
    /// A pod came to the node, changed there or left it.
    Pod {
        node: &'a NodeView,
        before: Option<&'a PodInfo>,
        after: Option<&'a PodInfo>,
    },
    /// This claim changed, or else a volume or a class.
    Storage(Option<&'a ObjectName>),
}

impl NodeView {
    fn describe(&mut self, node: &Node) {
        let spec = node.spec.as_ref();
        let list = node
            .status
            .as_ref()
            .and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
        self.known = true;
        self.labels = node.metadata.labels.clone().unwrap_or_default();
        self.taints = spec
            .and_then(|spec| spec.taints.clone())
            .unwrap_or_default();
        self.unschedulable = spec.and_then(|spec| spec.unschedulable).unwrap_or(false);
        self.allocatable = Amounts::read(list);
        let pods = list
            .and_then(|list| list.get("pods"))
            .and_then(|pods| Quantity::try_from(pods).ok());
        self.max_pods = pods.map_or(0, |pods| pods.value());
    }

    /// Does it look the same to scheduling?
    fn is_same(&self, other: &NodeView) -> bool {
        self.known == other.known
            && self.labels == other.labels
            && self.taints == other.taints
            && self.unschedulable == other.unschedulable
            && self.allocatable == other.allocatable
            && self.max_pods == other.max_pods
    }

    pub fn location(&self) -> Location<'_> {
        Location {
            name: &self.name,
            labels: &self.labels,
        }
    }

    /// The taints that keep the pod away.
    pub fn untolerated(&self, pod: &PodView) -> impl Iterator<Item = &Taint> {
        self.taints.iter().filter(|taint| {
            matches!(&*taint.effect, "NoSchedule" | "NoExecute")
                && !is_tolerated(taint, &pod.tolerations)
        })
    }

    pub fn suppose_gone(&mut self, name: &ObjectName) {
        let pod = self.take(name);
        self.gone.extend(pod);
    }

    pub fn suppose_back(&mut self, pod: Arc<PodInfo>) {
        self.gone.retain(|other| other.name != pod.name);
        self.add(pod);
    }

    /// By how much a sum over this trial copy's pods differs from the real node's.
    pub fn correction(&self, count: impl Fn(&PodInfo) -> i64) -> i64 {
        let sum = |pods: &[Arc<PodInfo>]| pods.iter().map(|pod| count(pod)).sum::<i64>();
        sum(&self.coming) - sum(&self.gone)
    }

    /// Returns the pod's key.
    fn add(&mut self, pod: Arc<PodInfo>) -> Arc<ObjectName> {
        self.requested.add(&pod.requests);
        self.assumed.add(&pod.assumed_requests);
        self.ports.extend(pod.ports.iter().cloned());
        *self.priorities.entry(pod.priority).or_default() += 1;
        let name = Arc::new(pod.name.clone());
        self.pods.insert(name.clone(), pod);
        name
    }

    fn take(&mut self, name: &ObjectName) -> Option<Arc<PodInfo>> {
        let pod = self.pods.remove(name)?;
        match self.priorities.get_mut(&pod.priority) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.priorities.remove(&pod.priority),
        }
        self.requested.subtract(&pod.requests);
        self.assumed.subtract(&pod.assumed_requests);
        for port in &pod.ports {
            if let Some(index) = self.ports.iter().position(|other| other == port) {
                self.ports.swap_remove(index);
            }
        }
        Some(pod)
    }
}

/// All nodes.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// The first `known` exist. The others are only named by pods.
    nodes: IndexMap<String, NodeView>,
    known: usize,
    /// The pods of all nodes.
    places: HashMap<Arc<ObjectName>, Arc<PodInfo>>,
    /// Pods placed by us that the store does not show yet, by uid.
    assumed: HashMap<ObjectName, String>,
    /// Pods for which others were made to go, with the nodes where they are to have the room.
    nominated: HashMap<ObjectName, String>,
    /// The same by node.
    nominees: HashMap<String, BTreeMap<ObjectName, Arc<PodInfo>>>,
    groups: Groups,
    pub devices: Inventory,
}

impl Cluster {
    /// The nodes there are.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &NodeView> {
        self.nodes[..self.known].values()
    }

    /// A node's position in [`Self::nodes`].
    pub fn position(&self, name: &str) -> Option<usize> {
        self.nodes
            .get_index_of(name)
            .filter(|index| *index < self.known)
    }

    pub fn node_at(&self, position: usize) -> &NodeView {
        &self.nodes[position]
    }

    pub fn node(&self, name: &str) -> Option<&NodeView> {
        self.nodes.get(name).filter(|node| node.known)
    }

    /// The nodes of the pods that `selects` accepts, each with a count. A node may appear several times.
    ///
    /// Only pods that match `selector` in `namespace` are sure to be offered to `selects`.
    pub fn selected<F: Fn(&Group) -> bool>(
        &self,
        selector: &Selector,
        namespace: Option<&str>,
        selects: F,
    ) -> impl Iterator<Item = (&NodeView, i64)> + use<'_, F> {
        self.groups
            .candidates(selector, namespace)
            .filter(move |placed| selects(&placed.group))
            .flat_map(|placed| self.located(&placed.nodes))
    }

    /// Placed pods with an affinity term that may select this pod, with their nodes.
    pub fn with_terms_for(
        &self,
        pod: &PodInfo,
    ) -> impl Iterator<Item = (&Group, impl Iterator<Item = (&NodeView, i64)> + Clone)> {
        self.groups
            .with_terms_for(&pod.name.namespace, &pod.labels)
            .map(|placed| (&*placed.group, self.located(&placed.nodes)))
    }

    fn located<'a>(
        &'a self,
        nodes: &'a IndexMap<String, i64>,
    ) -> impl Iterator<Item = (&'a NodeView, i64)> + Clone {
        nodes
            .iter()
            .filter_map(|(name, count)| Some((self.node(name)?, *count)))
    }

    /// A node appeared or changed. Returns it as it was, if the change matters to scheduling.
    pub fn set_node(&mut self, node: &Node) -> Option<NodeView> {
        let mut index = self.index_of(node.metadata.name());
        if index >= self.known {
            self.nodes.swap_indices(index, self.known);
            index = self.known;
            self.known += 1;
        }
        let view = &mut self.nodes[index];
        let before = view.clone();
        view.describe(node);
        (!view.is_same(&before)).then_some(before)
    }

    /// Adds the node as an unknown one if it is missing.
    fn index_of(&mut self, name: &str) -> usize {
        self.nodes.get_index_of(name).unwrap_or_else(|| {
            let view = NodeView {
                name: name.to_owned(),
                ..NodeView::default()
            };
            self.nodes.insert_full(name.to_owned(), view).0
        })
    }

    pub fn remove_node(&mut self, name: &str) {
        let Some(index) = self.position(name) else {
            return;
        };
        self.known -= 1;
        self.nodes.swap_indices(index, self.known);
        self.nodes[self.known].known = false;
        if self.nodes[self.known].pods.is_empty() {
            self.nodes.swap_remove(name);
        }
    }

    /// A pod is, or is not any more, on the node that it names.
    pub fn set_pod(&mut self, pod: PodInfo) {
        match pod.node.clone() {
            Some(node) => {
                self.assumed.remove(&pod.name);
                let unchanged = self.placed(&pod.name).is_some_and(|old| **old == pod);
                if !unchanged {
                    self.take(&pod.name);
                    self.put(pod, &node);
                }
            }
            None if self.assumed.get(&pod.name) == Some(&pod.uid) => {}
            None => self.remove_pod(&pod.name),
        }
    }

    /// A pod is gone or finished.
    pub fn remove_pod(&mut self, name: &ObjectName) {
        self.assumed.remove(name);
        self.take(name);
    }

    /// A pod was decided on: it takes its place at once.
    pub fn assume(&mut self, pod: &PodInfo, node: &str) {
        self.take(&pod.name);
        self.assumed.insert(pod.name.clone(), pod.uid.clone());
        let placed = PodInfo {
            node: Some(node.to_owned()),
            ..pod.clone()
        };
        self.put(placed, node);
    }

    /// A decision could not be carried out.
    pub fn forget(&mut self, name: &ObjectName) {
        if self.assumed.remove(name).is_some() {
            self.take(name);
        }
    }

    /// Others go from `node` so that this pod may come.
    pub fn nominate(&mut self, pod: &PodInfo, node: &str) {
        self.forget_nomination(&pod.name);
        self.nominated.insert(pod.name.clone(), node.to_owned());
        let nominee = PodInfo {
            node: Some(node.to_owned()),
            ..pod.clone()
        };
        self.nominees
            .entry(node.to_owned())
            .or_default()
            .insert(pod.name.clone(), Arc::new(nominee));
    }

    /// Returns the pod as it was counted on its nominated node.
    pub fn forget_nomination(&mut self, name: &ObjectName) -> Option<Arc<PodInfo>> {
        let node = self.nominated.remove(name)?;
        let nominees = self.nominees.get_mut(&node)?;
        let nominee = nominees.remove(name);
        if nominees.is_empty() {
            self.nominees.remove(&node);
        }
        nominee
    }

    /// The pods nominated for a node, except those that are being bound and so count already.
    pub fn nominees(&self, node: &str) -> impl Iterator<Item = &Arc<PodInfo>> {
        let nominees = self
            .nominees
            .get(node)
            .into_iter()
            .flat_map(BTreeMap::values);
        nominees.filter(|pod| !self.places.contains_key(&pod.name))
    }

    /// The node where a pod is to have room.
    pub fn nomination(&self, name: &ObjectName) -> Option<&str> {
        self.nominated.get(name).map(String::as_str)
    }

    /// The node as it will be when those have come that were promised room and matter as much as `pod`.
    pub fn with_promised(&self, node: &NodeView, pod: &PodInfo) -> Option<NodeView> {
        let mut promised = self
            .nominees(&node.name)
            .filter(|other| other.priority >= pod.priority && other.name != pod.name)
            .peekable();
        promised.peek()?;
        let mut fuller = node.clone();
        for other in promised {
            fuller.add(other.clone());
            fuller.coming.push(other.clone());
        }
        Some(fuller)
    }

    pub fn placed(&self, name: &ObjectName) -> Option<&Arc<PodInfo>> {
        self.places.get(name)
    }

    fn put(&mut self, mut pod: PodInfo, node: &str) {
        if let Some(group) = self.groups.add(pod.group(), node) {
            pod.labels = group.labels.clone();
            pod.pods = group.rules.clone();
        }
        let pod = Arc::new(pod);
        let index = self.index_of(node);
        let name = self.nodes[index].add(pod.clone());
        self.places.insert(name, pod);
    }

    fn take(&mut self, name: &ObjectName) -> Option<Arc<PodInfo>> {
        let pod = self.places.remove(name)?;
        let node = pod.node.as_deref()?;
        let view = self.nodes.get_mut(node)?;
        view.take(name);
        self.groups.remove(&pod.group(), node);
        if !view.known && view.pods.is_empty() {
            self.nodes.swap_remove(node);
        }
        Some(pod)
    }
}

#[cfg(test)]
mod tests;
