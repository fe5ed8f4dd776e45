//! The scheduler's cache of nodes and their pods, updated incrementally. Upstream:
//! `pkg/scheduler/backend/cache`.
//!
//! - A *placed* pod counts towards a node's resources. It is either bound or assumed.
//! - An *assumed* pod has been scheduled, but the store does not show its binding yet. Until then,
//!   the pod stays in the cache even if a watch event shows it without a node.
//! - A *nominated* pod has preempted others, and waits for them to terminate on its nominated node.
//! - A *trial copy* is a clone of a node on which preemption removes victims and adds nominated pods.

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
    /// Whether the Node object exists. If not, this view only holds the pods that name the node.
    pub exists: bool,
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    pub unschedulable: bool,
    /// Whether the node runs upstream's kubelet instead of Caravel.
    pub is_stock_kubelet: bool,
    pub allocatable: Amounts,
    pub max_pods: i64,
    pub pods: BTreeMap<Arc<ObjectName>, Arc<PodInfo>>,
    pub pod_count_by_priority: BTreeMap<i32, u32>,
    /// The sum of its pods' requests.
    pub requested: Amounts,
    /// The same sum for scoring, with default amounts for containers that request no CPU or memory.
    pub scoring_requested: Amounts,
    pub ports: Vec<HostPort>,
    /// In a trial copy, the pods that were removed. Filters count pods on the real nodes, and
    /// correct their counts for a trial copy with [`Self::trial_delta`].
    pub removed_pods: Vec<Arc<PodInfo>>,
    /// In a trial copy, the nominated pods that were added.
    pub added_pods: Vec<Arc<PodInfo>>,
}

/// A change in the cluster that may make an unschedulable pod schedulable.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    NodeAdded(&'a NodeView),
    NodeRemoved(&'a str),
    Node {
        before: &'a NodeView,
        after: &'a NodeView,
    },
    /// A pod was added to the node, updated, or removed from it.
    Pod {
        node: &'a NodeView,
        before: Option<&'a PodInfo>,
        after: Option<&'a PodInfo>,
    },
    /// The named PersistentVolumeClaim changed. `None` stands for any other storage object, such as
    /// a volume or a class.
    Storage(Option<&'a ObjectName>),
}

impl NodeView {
    fn update_from(&mut self, node: &Node) {
        let spec = node.spec.as_ref();
        let resources = node
            .status
            .as_ref()
            .and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
        self.exists = true;
        self.labels = node.metadata.labels.clone().unwrap_or_default();
        self.taints = spec
            .and_then(|spec| spec.taints.clone())
            .unwrap_or_default();
        self.unschedulable = spec.and_then(|spec| spec.unschedulable).unwrap_or(false);
        self.is_stock_kubelet = !caravel_net::node::is_caravel(node);
        self.allocatable = Amounts::read(resources);
        let pods = resources
            .and_then(|resources| resources.get("pods"))
            .and_then(|pods| Quantity::try_from(pods).ok());
        self.max_pods = pods.map_or(0, |pods| pods.value());
    }

    /// Whether the two versions of a node are equal in every field that scheduling reads.
    fn is_same(&self, other: &NodeView) -> bool {
        self.exists == other.exists
            && self.labels == other.labels
            && self.taints == other.taints
            && self.unschedulable == other.unschedulable
            && self.is_stock_kubelet == other.is_stock_kubelet
            && self.allocatable == other.allocatable
            && self.max_pods == other.max_pods
    }

    pub fn location(&self) -> Location<'_> {
        Location {
            name: &self.name,
            labels: &self.labels,
        }
    }

    /// The node's `NoSchedule` and `NoExecute` taints that the pod does not tolerate.
    pub fn untolerated(&self, pod: &PodView) -> impl Iterator<Item = &Taint> {
        self.taints.iter().filter(|taint| {
            matches!(&*taint.effect, "NoSchedule" | "NoExecute")
                && !is_tolerated(taint, &pod.tolerations)
        })
    }

    pub fn trial_remove(&mut self, name: &ObjectName) {
        let pod = self.take(name);
        self.removed_pods.extend(pod);
    }

    pub fn trial_restore(&mut self, pod: Arc<PodInfo>) {
        self.removed_pods.retain(|other| other.name != pod.name);
        self.add(pod);
    }

    /// Returns by how much the sum of `count` over this trial copy's pods differs from the real
    /// node's.
    pub fn trial_delta(&self, count: impl Fn(&PodInfo) -> i64) -> i64 {
        let sum = |pods: &[Arc<PodInfo>]| pods.iter().map(|pod| count(pod)).sum::<i64>();
        sum(&self.added_pods) - sum(&self.removed_pods)
    }

    /// Adds a pod and its requests to the node. Returns the pod's key, so that other maps can share
    /// it.
    fn add(&mut self, pod: Arc<PodInfo>) -> Arc<ObjectName> {
        self.requested.add(&pod.requests);
        self.scoring_requested.add(&pod.scoring_requests);
        self.ports.extend(pod.ports.iter().cloned());
        *self.pod_count_by_priority.entry(pod.priority).or_default() += 1;
        let name = Arc::new(pod.name.clone());
        self.pods.insert(name.clone(), pod);
        name
    }

    fn take(&mut self, name: &ObjectName) -> Option<Arc<PodInfo>> {
        let pod = self.pods.remove(name)?;
        match self.pod_count_by_priority.get_mut(&pod.priority) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.pod_count_by_priority.remove(&pod.priority);
            }
        }
        // A sum that has hit the largest integer has lost its true value, and must be recomputed.
        if self.requested.is_saturated() || self.scoring_requested.is_saturated() {
            self.recount_requests();
        } else {
            self.requested.subtract(&pod.requests);
            self.scoring_requested.subtract(&pod.scoring_requests);
        }
        for port in &pod.ports {
            if let Some(index) = self.ports.iter().position(|other| other == port) {
                self.ports.swap_remove(index);
            }
        }
        Some(pod)
    }

    fn recount_requests(&mut self) {
        self.requested = Amounts::default();
        self.scoring_requested = Amounts::default();
        for pod in self.pods.values() {
            self.requested.add(&pod.requests);
            self.scoring_requested.add(&pod.scoring_requests);
        }
    }
}

/// The cache: all nodes, with their placed and nominated pods.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// All nodes. Those whose Node object exists come first. The other entries only hold the pods
    /// that are bound to them.
    nodes: IndexMap<String, NodeView>,
    /// The number of nodes whose Node object exists.
    existing_nodes: usize,
    /// Every placed pod, by name.
    placed_pods: HashMap<Arc<ObjectName>, Arc<PodInfo>>,
    /// The UIDs of the assumed pods, whose binding the store does not show yet.
    assumed: HashMap<ObjectName, String>,
    /// The nominated node of each pod that has preempted others.
    nominated: HashMap<ObjectName, String>,
    /// The nominated pods, by node.
    nominees: HashMap<String, BTreeMap<ObjectName, Arc<PodInfo>>>,
    /// The placed pods, grouped by namespace, labels and affinity terms.
    groups: Groups,
    /// The devices for dynamic resource allocation.
    pub devices: Inventory,
}

impl Cluster {
    /// The nodes that exist.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &NodeView> {
        self.nodes[..self.existing_nodes].values()
    }

    /// A node's position in [`Self::nodes`].
    pub fn position(&self, name: &str) -> Option<usize> {
        self.nodes
            .get_index_of(name)
            .filter(|index| *index < self.existing_nodes)
    }

    pub fn node_at(&self, position: usize) -> &NodeView {
        &self.nodes[position]
    }

    pub fn node(&self, name: &str) -> Option<&NodeView> {
        self.nodes.get(name).filter(|node| node.exists)
    }

    /// Returns the nodes of the placed pods that `selects` accepts, each with a number of such
    /// pods. A node may appear several times.
    ///
    /// `selects` alone decides, once for each [`Group`] of pods with the same namespace, labels and
    /// affinity terms. `selector` and `namespace` only speed up the search, so `selects` must check
    /// them too.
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

    /// The groups of placed pods with an affinity term that may select this pod, each with its
    /// nodes and its number of pods there.
    pub fn groups_that_may_select(
        &self,
        pod: &PodInfo,
    ) -> impl Iterator<Item = (&Group, impl Iterator<Item = (&NodeView, i64)> + Clone)> {
        self.groups
            .groups_that_may_select(&pod.name.namespace, &pod.labels)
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

    /// Adds or updates a node. Returns its previous view if the change matters to scheduling.
    pub fn set_node(&mut self, node: &Node) -> Option<NodeView> {
        let mut index = self.index_of(node.metadata.name());
        if index >= self.existing_nodes {
            // The Node is new, so move its entry to the end of the existing nodes.
            self.nodes.swap_indices(index, self.existing_nodes);
            index = self.existing_nodes;
            self.existing_nodes += 1;
        }
        let view = &mut self.nodes[index];
        let before = view.clone();
        view.update_from(node);
        (!view.is_same(&before)).then_some(before)
    }

    /// Returns the node's index. If there is no entry yet, it adds one with `exists` set to false.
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
        // Move the entry behind the existing nodes. It is kept for as long as pods are bound to it.
        self.existing_nodes -= 1;
        self.nodes.swap_indices(index, self.existing_nodes);
        self.nodes[self.existing_nodes].exists = false;
        if self.nodes[self.existing_nodes].pods.is_empty() {
            self.nodes.swap_remove(name);
        }
    }

    /// Records a pod's `spec.nodeName`. An unbound pod is removed from the cache, unless it is
    /// assumed.
    pub fn set_pod(&mut self, pod: PodInfo) {
        match pod.node.clone() {
            Some(node) => {
                self.assumed.remove(&pod.name);
                let unchanged = self.placed_pod(&pod.name).is_some_and(|old| **old == pod);
                if !unchanged {
                    self.take(&pod.name);
                    self.put(pod, &node);
                }
            }
            // The store does not show the binding of this assumed pod yet.
            None if self.assumed.get(&pod.name) == Some(&pod.uid) => {}
            None => self.remove_pod(&pod.name),
        }
    }

    /// Removes a pod that was deleted or has terminated.
    pub fn remove_pod(&mut self, name: &ObjectName) {
        self.assumed.remove(name);
        self.take(name);
    }

    /// Places a pod on its chosen node before the binding is written.
    pub fn assume(&mut self, pod: &PodInfo, node: &str) {
        self.take(&pod.name);
        self.assumed.insert(pod.name.clone(), pod.uid.clone());
        let placed = PodInfo {
            node: Some(node.to_owned()),
            ..pod.clone()
        };
        self.put(placed, node);
    }

    /// Removes an assumed pod whose binding failed or was abandoned.
    pub fn forget(&mut self, name: &ObjectName) {
        if self.assumed.remove(name).is_some() {
            self.take(name);
        }
    }

    /// Nominates a pod for `node`, on which its victims are being preempted.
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

    /// Clears a pod's nomination, and returns the pod as it was counted on its nominated node.
    pub fn forget_nomination(&mut self, name: &ObjectName) -> Option<Arc<PodInfo>> {
        let node = self.nominated.remove(name)?;
        let nominees = self.nominees.get_mut(&node)?;
        let nominee = nominees.remove(name);
        if nominees.is_empty() {
            self.nominees.remove(&node);
        }
        nominee
    }

    /// The pods nominated for a node. Those that are already assumed are left out, because they
    /// count as placed pods.
    pub fn nominees(&self, node: &str) -> impl Iterator<Item = &Arc<PodInfo>> {
        let nominees = self
            .nominees
            .get(node)
            .into_iter()
            .flat_map(BTreeMap::values);
        nominees.filter(|pod| !self.placed_pods.contains_key(&pod.name))
    }

    /// The pod's nominated node.
    pub fn nomination(&self, name: &ObjectName) -> Option<&str> {
        self.nominated.get(name).map(String::as_str)
    }

    /// Returns a trial copy of the node with the other nominated pods whose priority is at least
    /// that of `pod`. `None` if there are none.
    pub fn with_nominated(&self, node: &NodeView, pod: &PodInfo) -> Option<NodeView> {
        let mut nominees_to_add = self
            .nominees(&node.name)
            .filter(|other| other.priority >= pod.priority && other.name != pod.name)
            .peekable();
        // Return before the node is cloned if there is no such pod.
        nominees_to_add.peek()?;
        let mut trial = node.clone();
        for other in nominees_to_add {
            trial.add(other.clone());
            trial.added_pods.push(other.clone());
        }
        Some(trial)
    }

    pub fn placed_pod(&self, name: &ObjectName) -> Option<&Arc<PodInfo>> {
        self.placed_pods.get(name)
    }

    /// Adds a placed pod to all three places that track it: its group, its node and `placed_pods`.
    fn put(&mut self, mut pod: PodInfo, node: &str) {
        if let Some(group) = self.groups.add(pod.group(), node) {
            // Share the group's equal copies of these values, to save memory.
            pod.labels = group.labels.clone();
            pod.pod_affinity = group.rules.clone();
        }
        let pod = Arc::new(pod);
        let index = self.index_of(node);
        let name = self.nodes[index].add(pod.clone());
        self.placed_pods.insert(name, pod);
    }

    /// Undoes [`Self::put`].
    fn take(&mut self, name: &ObjectName) -> Option<Arc<PodInfo>> {
        let pod = self.placed_pods.remove(name)?;
        let node = pod.node.as_deref()?;
        let view = self.nodes.get_mut(node)?;
        view.take(name);
        self.groups.remove(&pod.group(), node);
        if !view.exists && view.pods.is_empty() {
            self.nodes.swap_remove(node);
        }
        Some(pod)
    }
}

#[cfg(test)]
mod tests;
