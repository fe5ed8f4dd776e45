//! Matches all ServiceMonitors and PodMonitors (*monitors*) against the Services and pods of a
//! snapshot, and computes the scrape targets of each node.
//!
//! A *target* is a port and path of a pod that serves metrics, and a [`Monitored`] holds its scrape
//! configuration. A *finding* is a warning about a monitor, which becomes an Event. Every limit
//! applies per namespace, or is divided fairly among namespaces with `share::split`, so that one
//! tenant cannot crowd out the others.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use caravel_api::{Key, Kind, ObjectMetaExt, ResourceType, Revision, Selector};
use caravel_scrape::share::{self, Demands};
use caravel_scrape::wire::{Credentials, Monitored};
use caravel_store::{Entry, Snapshot};
use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service};
use prost::Message;

use crate::error::MonitorError;
use crate::fields::Finding;
use crate::monitor::{Endpoint, Monitor};
use crate::port;
use crate::reference::{Namespace, is_mirror};
use crate::stored::StoredNamespace;
use crate::target::Target;

pub(crate) const GROUP: &str = "monitoring.coreos.com";
pub(crate) const RESOURCES: [&str; 2] = ["servicemonitors", "podmonitors"];
const MAX_MONITORS: usize = 1000;
/// The memory limit for the compiled relabelings of all monitors. A relabeling is a Prometheus rule
/// that uses a regular expression to rewrite a target's labels, or to drop the target.
const MAX_REGEX_BYTES: usize = 128 << 20;
/// The memory limit for the compiled relabelings of one namespace's monitors.
const MAX_REGEX_BYTES_PER_NAMESPACE: usize = 32 << 20;
/// The bytes of labels that one namespace's monitors may relabel in one call of
/// [`Monitors::select`]. That call serves all namespaces, so a costly namespace would delay the
/// others.
pub(crate) const MAX_RELABELED_BYTES: usize = 256 << 20;
const MAX_TARGETS_PER_POD: usize = 16;
/// The most ports of a pod that are considered for one endpoint of a monitor.
const MAX_PORTS: usize = 32;
/// The limit on the encoded targets of one node. It is half of what a node accepts in one request.
const MAX_BYTES_PER_NODE: usize = 512 * 1024;
/// The most findings that are reported for one monitor. Further Events with the same reason would
/// be combined into a single Event.
const MAX_FINDINGS: usize = 9;

/// The monitors as they were last read. Only those that changed are compiled again.
#[derive(Default)]
pub struct Monitors(HashMap<Key, Compiled>);

struct Compiled {
    revision: Revision,
    /// `None` if the monitor is invalid, or if its relabelings take too much memory.
    monitor: Option<Monitor>,
    findings: Vec<Finding>,
}

#[derive(Default)]
pub struct Selection {
    /// The scrape targets, by node name.
    pub targets_by_node: HashMap<String, Vec<Monitored>>,
    pub findings: Vec<(ObjectReference, Finding)>,
    /// Whether the cluster has a Prometheus object, for which the monitors were probably written.
    pub has_prometheus: bool,
    /// The encoded size of the targets, by node and by the namespace of the target's pod.
    target_bytes: HashMap<(String, String), usize>,
    /// For each target in `targets_by_node`, at the same position: the namespace of its pod, and
    /// the index of its monitor.
    target_origins: HashMap<String, Vec<(String, usize)>>,
    /// The bytes that have been relabeled, by the monitors' namespace.
    pub(crate) relabeled_bytes: HashMap<String, usize>,
    /// The index of the monitor that is being added, in the list of all monitors sorted by age.
    pub(crate) monitor_index: usize,
}

impl Monitors {
    /// Computes the targets of all nodes, and the findings:
    ///
    /// 1. The monitors are listed, and each namespace keeps its share of `MAX_MONITORS`.
    /// 2. Each monitor is parsed (`Compiled`), and its credentials are read (`ResolvedMonitor`).
    /// 3. `add_monitor` finds the monitor's pods. `add_pod` relabels each of a pod's selected
    ///    ports, and `add_target` adds the result to the pod's node.
    /// 4. `enforce_node_limits` drops the targets that do not fit on their node.
    pub fn select(&mut self, snapshot: &Snapshot) -> Selection {
        let kinds = snapshot.catalog();
        let resource_types = RESOURCES
            .into_iter()
            .filter_map(|plural| kinds.by_resource(GROUP, "v1", plural));
        let mut all: Vec<_> = resource_types
            .flat_map(|resource_type| {
                snapshot
                    .list(&resource_type.prefix(None))
                    .map(move |entry| (resource_type, entry))
            })
            .collect();
        // Sort the oldest first, so that a new monitor cannot take a target or a part of a limit
        // from a monitor that already works.
        all.sort_by_key(|(_, entry)| entry.meta.created);
        let mut previous = std::mem::take(&mut self.0);
        let mut selection = Selection {
            has_prometheus: has_prometheus(snapshot),
            ..Selection::default()
        };
        let admitted = admit_monitors(all.iter().map(|(_, entry)| &*entry.meta.namespace));
        // The bytes that are left for compiled relabelings.
        let (mut cluster_budget, mut namespace_budgets) = (MAX_REGEX_BYTES, HashMap::new());
        let mut findings_by_monitor = Vec::new();
        // The bytes that each namespace has decoded so far to resolve its credentials.
        let mut decoded_bytes: HashMap<&str, Cell<usize>> = HashMap::new();
        for (index, &(resource_type, entry)) in all.iter().enumerate() {
            let mut findings = BTreeSet::new();
            selection.monitor_index = index;
            if admitted.contains(&index) {
                // Reuse the result of the last call if the monitor has not changed.
                let known = previous
                    .remove(&entry.key)
                    .filter(|known| known.revision == entry.revision);
                let mut compiled = known.unwrap_or_else(|| Compiled::new(resource_type, entry));
                let namespace_budget = namespace_budgets
                    .entry(&entry.meta.namespace)
                    .or_insert(MAX_REGEX_BYTES_PER_NAMESPACE);
                compiled.reserve_memory(&mut cluster_budget, namespace_budget);
                findings.extend(compiled.findings.iter().cloned());
                if let Some(monitor) = &compiled.monitor {
                    let namespace = &*entry.meta.namespace;
                    let stored = StoredNamespace {
                        snapshot,
                        namespace,
                        decoded_bytes: decoded_bytes.entry(namespace).or_default(),
                    };
                    let resolved = ResolvedMonitor::new(monitor, &stored, &mut findings);
                    selection.add_monitor(snapshot, &resolved, &mut findings);
                }
                self.0.insert(entry.key.clone(), compiled);
            } else {
                findings.insert(Finding::skipped(format!(
                    "the namespace has used up its share of the cluster's {MAX_MONITORS} monitors"
                )));
            }
            findings_by_monitor.push(findings);
        }
        for index in selection.enforce_node_limits() {
            findings_by_monitor[index].insert(Finding::skipped(TargetError::NodeIsFull));
        }
        for ((resource_type, entry), findings) in all.into_iter().zip(findings_by_monitor) {
            // Findings about skipped targets sort last, and are the most important.
            let worst = findings.into_iter().rev().take(MAX_FINDINGS);
            selection
                .findings
                .extend(worst.map(|finding| (reference(resource_type, entry), finding)));
        }
        selection
    }
}

fn has_prometheus(snapshot: &Snapshot) -> bool {
    let kinds = snapshot.catalog();
    [("v1", "prometheuses"), ("v1alpha1", "prometheusagents")]
        .into_iter()
        .filter_map(|(version, plural)| kinds.by_resource(GROUP, version, plural))
        .any(|resource_type| snapshot.list(&resource_type.prefix(None)).next().is_some())
}

/// Takes the namespace of each monitor, and returns the indexes of the monitors that fit into their
/// namespace's share of [`MAX_MONITORS`].
fn admit_monitors<'a>(namespaces: impl Iterator<Item = &'a str>) -> HashSet<usize> {
    const SIZE_OF_A_MONITOR: usize = 1;
    let mut demands = Demands::new();
    for (index, namespace) in namespaces.enumerate() {
        demands
            .entry(namespace)
            .or_default()
            .push((SIZE_OF_A_MONITOR, index));
    }
    let (admitted, _dropped) = share::split(MAX_MONITORS, demands);
    admitted.into_iter().collect()
}

impl Compiled {
    /// Subtracts the memory of the monitor's relabelings from the bytes that the cluster and the
    /// namespace have left. If they do not fit, the monitor is skipped until it is changed.
    fn reserve_memory(&mut self, cluster_budget: &mut usize, namespace_budget: &mut usize) {
        let endpoints = self.monitor.iter().flat_map(|monitor| &monitor.endpoints);
        let size: usize = endpoints
            .flat_map(|endpoint| &endpoint.relabelings)
            .map(|rule| rule.size)
            .sum();
        if size <= *cluster_budget && size <= *namespace_budget {
            *cluster_budget -= size;
            *namespace_budget -= size;
        } else {
            self.monitor = None;
            self.findings.push(Finding::skipped(format!(
                "the relabelings of the namespace's monitors take more than {} MiB, or those of all monitors more than {} MiB",
                MAX_REGEX_BYTES_PER_NAMESPACE >> 20,
                MAX_REGEX_BYTES >> 20
            )));
        }
    }

    fn new(resource_type: &ResourceType, entry: &Entry) -> Self {
        let (meta, mut findings) = (&entry.meta, Vec::new());
        let parsed = Monitor::read(
            &resource_type.kind,
            &meta.namespace,
            &meta.name,
            &entry.json,
            &mut findings,
        );
        let monitor = match parsed {
            Ok(monitor) => Some(monitor),
            Err(why) => {
                findings.push(Finding::skipped(why));
                None
            }
        };
        Self {
            revision: entry.revision,
            monitor,
            findings,
        }
    }
}

/// A monitor with those of its endpoints whose credentials exist.
pub(crate) struct ResolvedMonitor<'a> {
    monitor: &'a Monitor,
    endpoints: Vec<(&'a Endpoint, Credentials)>,
}

impl<'a> ResolvedMonitor<'a> {
    pub fn new(
        monitor: &'a Monitor,
        namespace: &dyn Namespace,
        findings: &mut BTreeSet<Finding>,
    ) -> Self {
        let mut endpoints = Vec::new();
        for endpoint in &monitor.endpoints {
            match endpoint.credentials.resolve(namespace) {
                Ok(credentials) => endpoints.push((endpoint, credentials)),
                Err(why) => {
                    findings.insert(Finding::skipped(why));
                }
            }
        }
        Self { monitor, endpoints }
    }
}

impl Selection {
    fn add_monitor(
        &mut self,
        snapshot: &Snapshot,
        resolved: &ResolvedMonitor<'_>,
        findings: &mut BTreeSet<Finding>,
    ) {
        let monitor = resolved.monitor;
        let namespaces = match &monitor.namespaces {
            Some(names) => names.iter().map(|name| Some(name.as_str())).collect(),
            // Search once, without restricting the namespace.
            None => vec![None],
        };
        for namespace in namespaces {
            // A PodMonitor selects pods directly. A ServiceMonitor selects Services, which select
            // pods.
            if !monitor.is_service_monitor {
                for pod in matching::<Pod>(snapshot, namespace, &monitor.selector) {
                    self.add_pod(resolved, None, &pod, findings);
                }
                continue;
            }
            for service in matching::<Service>(snapshot, namespace, &monitor.selector) {
                let labels = service
                    .spec
                    .as_ref()
                    .and_then(|spec| spec.selector.as_ref());
                let Some(labels) = labels.filter(|labels| !labels.is_empty()) else {
                    findings.insert(Finding::skipped(
                        "spec.selector: Services without a pod selector are not supported",
                    ));
                    continue;
                };
                for pod in matching::<Pod>(
                    snapshot,
                    service.metadata.namespace.as_deref(),
                    &Selector::from_map(labels),
                ) {
                    self.add_pod(resolved, Some(&service), &pod, findings);
                }
            }
        }
    }

    pub(crate) fn add_pod(
        &mut self,
        resolved: &ResolvedMonitor<'_>,
        service: Option<&Service>,
        pod: &Pod,
        findings: &mut BTreeSet<Finding>,
    ) {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        let (Some(node), "Running") = (node, caravel_pod::status::phase(pod)) else {
            return;
        };
        let namespace = &resolved.monitor.namespace;
        let mut relabeled_bytes = self
            .relabeled_bytes
            .get(namespace)
            .copied()
            .unwrap_or_default();
        'endpoints: for (endpoint, credentials) in &resolved.endpoints {
            if let Err(refusal) = check_recipient(endpoint, namespace, pod) {
                findings.insert(Finding::skipped(MonitorError::field(
                    &endpoint.field,
                    refusal,
                )));
                continue;
            }
            let ports = port::locate(&endpoint.port, service, pod);
            for port in ports.into_iter().take(MAX_PORTS) {
                if relabeled_bytes > MAX_RELABELED_BYTES {
                    findings.insert(Finding::skipped(TargetError::TooMuchWork));
                    break 'endpoints;
                }
                let target = Target {
                    monitor: resolved.monitor,
                    endpoint,
                    service,
                    pod,
                    port,
                };
                let added = match target.relabel(&mut relabeled_bytes) {
                    Ok(Some(mut scrape_config)) => {
                        scrape_config.credentials = Some(credentials.clone());
                        self.add_target(node, pod.metadata.namespace(), scrape_config)
                            .map_err(|cause| MonitorError::field(&endpoint.field, cause))
                    }
                    // A relabeling has dropped the target.
                    Ok(None) => Ok(()),
                    Err(error) => Err(error),
                };
                if let Err(why) = added {
                    findings.insert(Finding::skipped(why));
                }
            }
        }
        self.relabeled_bytes
            .insert(namespace.clone(), relabeled_bytes);
        // Drop the least important findings, which sort first.
        while findings.len() > MAX_FINDINGS {
            findings.pop_first();
        }
    }

    /// Adds a target unless it is already selected. Scraping it twice would double every sum over
    /// its series.
    fn add_target(
        &mut self,
        node: &str,
        namespace: &str,
        scrape_config: Monitored,
    ) -> Result<(), TargetError> {
        let targets = self.targets_by_node.entry(node.into()).or_default();
        let pod_targets = || {
            targets
                .iter()
                .filter(|other| other.pod_uid == scrape_config.pod_uid)
        };
        let duplicate = pod_targets()
            .find(|other| other.port == scrape_config.port && other.path == scrape_config.path);
        if let Some(duplicate) = duplicate {
            // One monitor may reach a target twice, as through two Services. That needs no warning.
            if duplicate.monitor == scrape_config.monitor {
                return Ok(());
            }
            return Err(TargetError::Duplicate(duplicate.monitor.clone()));
        }
        if pod_targets().count() >= MAX_TARGETS_PER_POD {
            return Err(TargetError::PodIsFull);
        }
        // No namespace can get more than the whole limit of a node. Its fair share is known only
        // once all targets are added, and is applied by `enforce_node_limits`.
        let bytes = self
            .target_bytes
            .entry((node.into(), namespace.into()))
            .or_default();
        if *bytes + scrape_config.encoded_len() > MAX_BYTES_PER_NODE {
            return Err(TargetError::NodeIsFull);
        }
        *bytes += scrape_config.encoded_len();
        targets.push(scrape_config);
        let origins = self.target_origins.entry(node.into()).or_default();
        origins.push((namespace.into(), self.monitor_index));
        Ok(())
    }

    /// Divides [`MAX_BYTES_PER_NODE`] among the namespaces of each node's pods, and drops the
    /// targets that do not fit. Returns the indexes of the monitors that lose a target.
    pub(crate) fn enforce_node_limits(&mut self) -> BTreeSet<usize> {
        let mut losers = BTreeSet::new();
        for (node, origins) in std::mem::take(&mut self.target_origins) {
            let targets = self.targets_by_node.entry(node).or_default();
            let mut demands = Demands::new();
            for ((namespace, monitor), scrape_config) in origins.iter().zip(targets.drain(..)) {
                let size = scrape_config.encoded_len();
                let item = (*monitor, scrape_config);
                demands.entry(namespace).or_default().push((size, item));
            }
            let (kept, dropped) = share::split(MAX_BYTES_PER_NODE, demands);
            targets.extend(kept.into_iter().map(|(_, scrape_config)| scrape_config));
            losers.extend(dropped.into_iter().map(|(monitor, _)| monitor));
        }
        losers
    }
}

/// Checks that `pod` may get the credentials of an endpoint of a monitor in `namespace`.
fn check_recipient(endpoint: &Endpoint, namespace: &str, pod: &Pod) -> Result<(), TargetError> {
    // A static pod appears in the API as a mirror pod.
    if is_mirror(pod) && endpoint.credentials.has_references() {
        return Err(TargetError::MirrorPod);
    }
    // Anybody who can create a pod in a selected namespace can give it the selected labels.
    if pod.metadata.namespace() != namespace && endpoint.credentials.authenticates() {
        return Err(TargetError::OtherNamespace);
    }
    Ok(())
}

/// Why a selected target is not scraped.
#[derive(Debug, thiserror::Error)]
enum TargetError {
    #[error("the same metrics endpoint is already scraped for {0}")]
    Duplicate(String),
    #[error("a pod has more than {MAX_TARGETS_PER_POD} metrics endpoints")]
    PodIsFull,
    #[error("the namespace's monitors relabel more than {} MiB of labels", MAX_RELABELED_BYTES >> 20)]
    TooMuchWork,
    #[error("credentials are not sent to static pods")]
    MirrorPod,
    #[error("credentials are not sent to pods of other namespaces: create the monitor in theirs")]
    OtherNamespace,
    #[error(
        "the pods' namespace has used up its share of a node's {MAX_BYTES_PER_NODE} bytes of targets"
    )]
    NodeIsFull,
}

fn matching<K: Kind>(
    snapshot: &Snapshot,
    namespace: Option<&str>,
    selector: &Selector,
) -> impl Iterator<Item = Arc<K>> {
    snapshot
        .list(&K::resource_type().prefix(namespace))
        .filter(|entry| selector.matches(&entry.meta.labels))
        .filter_map(|entry| entry.decode().ok())
}

fn reference(resource_type: &ResourceType, entry: &Entry) -> ObjectReference {
    ObjectReference {
        api_version: Some(format!("{GROUP}/v1")),
        kind: Some(resource_type.kind.to_string()),
        namespace: Some(entry.meta.namespace.clone()),
        name: Some(entry.meta.name.clone()),
        uid: Some(entry.meta.uid.to_string()),
        ..ObjectReference::default()
    }
}
