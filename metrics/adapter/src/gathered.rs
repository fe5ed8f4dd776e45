//! The leader's copy of the series that nodes have scraped from their pods. It holds only the
//! newest response of each node.
//!
//! Nodes send values only for the series that queries use. A query registers a *want* (a series
//! name and a namespace) for each of them. New wants get increasing numbers, their *serials*, and a
//! request to a node covers all wants so far. The query waits until every node has *reached* its
//! highest serial, which means that a request that covers it has succeeded or failed:
//!
//! ```text
//! want(shop, [hits_total])                  returns the serial 7
//! build_request(n1), store_response(n1)     all_nodes_reached(7) is false: n2 is still at 6
//! build_request(n2), store_response(n2)     all_nodes_reached(7) is true: the query can run
//! ```
//!
//! Limits apply to each namespace separately. A node may report only the pods that are bound to it,
//! which are looked up in an [`Inventory`] of the API's objects. Times are milliseconds on a clock
//! of the caller's choice.

mod families;
mod lookup;
mod pods;
mod wants;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use caravel_scrape::Series;
use caravel_scrape::wire::{Answer, Monitored, PodSeries, SeriesRequest, Want};

use crate::Rules;
pub(crate) use families::Families;
pub use pods::Inventory;
pub use wants::TooMany;

/// A pod's series are stale if it was not scraped for this long, which means three missed scrapes.
const STALE_MS: u64 = 60_000;
/// The memory limit for one namespace's values, from all nodes.
const MAX_NAMESPACE_BYTES: usize = 128 << 20;
/// A value of [`Node::families_version`] that makes the node send its list again.
const NO_FAMILIES: u64 = 0;

#[derive(Debug, Default)]
pub struct Gathered {
    nodes: HashMap<String, Node>,
    /// All series that the nodes have, without values. A *family* is the series of one namespace
    /// that have the same name and the same label names.
    pub(crate) families: Families,
    wants: wants::Subscriptions,
    /// The memory in use by namespace: the sum of all nodes' [`Node::bytes`].
    bytes: HashMap<String, usize>,
    /// The endpoints that ServiceMonitors and PodMonitors select, by node.
    pub(crate) monitored: HashMap<String, Vec<Monitored>>,
}

#[derive(Debug, Default)]
struct Node {
    /// The version of the stored list of this node's families.
    families_version: u64,
    /// The pods that are bound to the node, according to the API.
    pods: pods::Pods,
    /// The highest serial that this node has reached, or `None` before its first response.
    reached_serial: Option<u64>,
    responded_at: u64,
    /// The values by series name, then by namespace.
    series: HashMap<String, HashMap<String, Vec<StoredSeries>>>,
    /// The memory of `series`, by namespace.
    bytes: HashMap<String, usize>,
    /// The wants whose values are wholly or partly missing from `series`. A size limit was reached
    /// in the request, in the response, or in the leader's memory.
    incomplete_wants: HashSet<Want>,
}

/// A request to a node, with the state that is needed to process its response.
#[derive(Debug, Default)]
pub struct PendingRequest {
    pub request: SeriesRequest,
    /// The request covers every want up to this serial.
    newest_serial: u64,
    /// The wants that were left out, because the request would have been too large.
    unsent_wants: Vec<Want>,
}

/// One series of one pod, with a value for each of the pod's `times`.
#[derive(Debug)]
struct StoredSeries {
    pod: Arc<Pod>,
    series: Series,
    values: Vec<f64>,
}

#[derive(Debug)]
struct Pod {
    node: String,
    namespace: String,
    name: String,
    services: Vec<String>,
    /// When the pod was scraped, oldest first.
    times: Vec<u64>,
}

impl Gathered {
    /// Builds the request for one node. It names only the series of namespaces that have pods on
    /// that node.
    pub fn build_request(
        &mut self,
        node_name: &str,
        rules: &Rules,
        cluster: &dyn Inventory,
        now: u64,
    ) -> PendingRequest {
        let node = self.nodes.entry(node_name.to_owned()).or_default();
        node.pods.refresh(cluster, node_name, now);
        self.wants.expire(now);
        let (wants, unsent_wants) = self
            .wants
            .of_node(|namespace| node.pods.has_any_in(namespace));
        let selectors = rules.selectors().into_iter();
        let request = SeriesRequest {
            keep_ms: rules.range_ms,
            wants,
            selectors: selectors.map(|(_, selector)| selector.into()).collect(),
            // The node sends its list of families only if its version differs from this one.
            known: node.families_version,
            monitored: self.monitored.get(node_name).cloned().unwrap_or_default(),
        };
        let newest_serial = self.wants.newest_serial();
        PendingRequest {
            request,
            newest_serial,
            unsent_wants,
        }
    }

    /// Registers the series that a query needs, and charges them to `namespace`. Returns a serial
    /// for [`Self::all_nodes_reached`].
    ///
    /// # Errors
    /// The namespace already uses too many other series.
    pub fn want(&mut self, namespace: &str, wants: &[Want], now: u64) -> Result<u64, TooMany> {
        self.wants.add(namespace, wants, now)
    }

    /// Whether, for every node, a request for the wants up to `serial` has succeeded or failed.
    /// Nodes that have never responded are ignored.
    pub fn all_nodes_reached(&self, serial: u64) -> bool {
        let mut serials = self.nodes.values().filter_map(|node| node.reached_serial);
        serials.all(|reached| reached >= serial)
    }

    /// Whether some values of the wanted series are missing because of a limit. An empty namespace
    /// in `want` stands for all namespaces.
    pub fn is_partial(&self, want: &Want, now: u64) -> bool {
        let mut fresh = self
            .nodes
            .values()
            .filter(|node| node.responded_at + STALE_MS >= now);
        fresh.any(|node| match want.namespace.as_str() {
            "" => node
                .incomplete_wants
                .iter()
                .any(|incomplete| incomplete.series == want.series),
            _ => node.incomplete_wants.contains(want),
        })
    }

    /// Records that a node did not respond, so that queries stop waiting for `pending`.
    /// The node's earlier values remain valid until they are stale.
    pub fn missed(&mut self, node_name: &str, pending: &PendingRequest) {
        // A node that has never responded keeps `None`, so that queries do not wait for it.
        if let Some(node) = self.nodes.get_mut(node_name)
            && node.reached_serial.is_some()
        {
            node.reached_serial = Some(pending.newest_serial);
        }
    }

    /// Stores a node's response, which was received at `now`. It replaces all of the node's earlier
    /// values.
    pub fn store_response(
        &mut self,
        node_name: &str,
        pending: PendingRequest,
        answer: Answer,
        cluster: &dyn Inventory,
        now: u64,
    ) {
        let mut node = self.take_node(node_name);
        node.pods.refresh(cluster, node_name, now);
        node.reached_serial = Some(pending.newest_serial);
        node.responded_at = now;
        let omitted_by_node = answer
            .omitted
            .into_iter()
            .filter(|want| node.pods.has_any_in(&want.namespace));
        node.incomplete_wants = omitted_by_node.chain(pending.unsent_wants).collect();
        for pod in answer.pods {
            // `verified` drops the pods and Services that the API does not confirm.
            if let Some(pod) = node.pods.verified(pod, cluster, now) {
                self.store_pod(node_name, &mut node, pod);
            }
        }
        // `answer.known` is the node's current version of its list of families. The response
        // includes the list only if that version is new to the leader.
        if answer.known != node.families_version {
            let is_complete = self
                .families
                .replace(node_name, answer.families, &node.pods);
            // If a limit kept some families from being stored, reset the version so that the node
            // sends the list again.
            node.families_version = if is_complete {
                answer.known
            } else {
                NO_FAMILIES
            };
        }
        self.nodes.insert(node_name.to_owned(), node);
    }

    /// Drops all data of a deleted node.
    pub fn forget(&mut self, node_name: &str) {
        let node = self.take_node(node_name);
        self.families.replace(node_name, Vec::new(), &node.pods);
    }

    /// Removes a node's entry and returns it, after dropping its values.
    fn take_node(&mut self, node_name: &str) -> Node {
        let mut node = self.nodes.remove(node_name).unwrap_or_default();
        node.series = HashMap::new();
        for (namespace, bytes) in node.bytes.drain() {
            let left = self.bytes.remove(&namespace).unwrap_or(0) - bytes;
            if left > 0 {
                self.bytes.insert(namespace, left);
            }
        }
        node
    }

    /// Adds one pod's series to `node`. A series that would exceed its namespace's memory limit is
    /// recorded in `node.incomplete_wants` instead.
    fn store_pod(&mut self, node_name: &str, node: &mut Node, pod: PodSeries) {
        // Nodes send ages instead of times, so that no two clocks are compared.
        let times = pod
            .ages_ms
            .iter()
            .map(|age| node.responded_at.saturating_sub(u64::from(*age)));
        let stored_pod = Arc::new(Pod {
            node: node_name.to_owned(),
            namespace: pod.namespace,
            name: pod.pod,
            services: pod.services,
            times: times.collect(),
        });
        let bytes_before = self.bytes.get(&stored_pod.namespace).copied().unwrap_or(0);
        let mut bytes_added = 0;
        for reported in pod
            .series
            .into_iter()
            .filter(|reported| reported.values.len() == stored_pod.times.len())
        {
            // Copy the bytes, since a slice would keep the whole response in memory.
            let Some(series) = Series::from_wire(reported.series.to_vec().into()) else {
                continue;
            };
            let series_name = series.name().to_owned();
            let namespace = stored_pod.namespace.clone();
            let values_size = size_of::<f64>() * reported.values.len();
            let size = series.size() + values_size + size_of::<StoredSeries>();
            if bytes_before + bytes_added + size > MAX_NAMESPACE_BYTES {
                node.incomplete_wants.insert(Want {
                    series: series_name,
                    namespace,
                });
                continue;
            }
            bytes_added += size;
            let (pod, values) = (stored_pod.clone(), reported.values);
            let stored = node
                .series
                .entry(series_name)
                .or_default()
                .entry(namespace)
                .or_default();
            stored.push(StoredSeries {
                pod,
                series,
                values,
            });
        }
        if bytes_added > 0 {
            *node.bytes.entry(stored_pod.namespace.clone()).or_default() += bytes_added;
            self.bytes
                .insert(stored_pod.namespace.clone(), bytes_before + bytes_added);
        }
    }
}

#[cfg(test)]
mod tests;
