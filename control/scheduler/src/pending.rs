//! Explains why a pod is pending, for the command `explain-pending` and for the UI. The report has
//! every filter plugin's result on every node, and advice on what would help. This module does no
//! I/O.

use caravel_api::ObjectName;
use caravel_controllers::devices::claims;
use caravel_controllers::engine::writes::action::name_of;
use caravel_pod::status::{condition, is_terminal, phase};
use caravel_store::{Snapshot, Undecodable};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use serde::Serialize;

use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::deadline::Deadline;
use crate::cache::peers;
use crate::cache::pod::{self, PodView};
use crate::cache::policies::must_avoid_stock_kubelets;
use crate::config::Config;
use crate::decide::Filters;
use crate::devices::{self, Devices};
use crate::volumes::Volumes;

#[derive(Debug, Serialize)]
pub struct Report {
    pub pod: String,
    /// Findings about the pod as a whole.
    pub notes: Vec<String>,
    /// Whether a PersistentVolumeClaim or a ResourceClaim makes every node infeasible.
    #[serde(skip)]
    pub has_unusable_claim: bool,
    pub nodes: Vec<NodeReport>,
}

#[derive(Debug, Serialize)]
pub struct NodeReport {
    pub name: String,
    /// The filters that reject the node. Empty if the pod fits.
    pub refusals: Vec<Finding>,
}

#[derive(Debug, Serialize)]
pub struct Finding {
    pub plugin: &'static str,
    pub reason: String,
    pub advice: Vec<String>,
}

pub fn explain(pod: &Pod, config: &Config, objects: &Snapshot) -> Result<Report, Undecodable> {
    let mut report = Report {
        pod: name_of(pod).to_string(),
        notes: Vec::new(),
        has_unusable_claim: false,
        nodes: Vec::new(),
    };
    let profile = config.profile(pod).cloned().unwrap_or_default();
    let mut view = profile.view(pod, objects);
    if view.info.node.is_some() || view.terminating || is_terminal(pod) {
        let state = if view.terminating {
            "being deleted"
        } else {
            phase(pod)
        };
        let on_node = view
            .info
            .node
            .map(|node| format!(" on node {node}"))
            .unwrap_or_default();
        report.notes.push(format!(
            "it does not wait for the scheduler: it is {state}{on_node}; see kubectl describe pod"
        ));
        return Ok(report);
    }
    report.notes = general_notes(pod, config);
    // Only the running scheduler knows which volumes and claims it has just chosen for other pods.
    // This report assumes that there are none.
    let is_volume_taken = |_volume: &str| false;
    let is_claim_being_allocated = |_claim: &ObjectName| false;
    view.volumes = Volumes::read(pod, objects, &is_volume_taken)?;
    if let Some(why) = &view.volumes.refusal
        && profile.filters_by("VolumeBinding")
    {
        report.has_unusable_claim = true;
        report.notes.push(format!(
            "no node can take it until its claims are usable: {why}; see kubectl describe pvc"
        ));
    }
    if profile.filters_by(devices::PLUGIN)
        && (view.may_need_devices() || claims::awaits_claims(pod))
    {
        view.devices = Devices::read(
            &pod.clone().into(),
            &view.requests,
            view.args.binding_timeout,
            objects,
            &is_claim_being_allocated,
        );
    }
    if let Some(why) = &view.devices.refusal {
        report.has_unusable_claim = true;
        report.notes.push(format!(
            "no node can take it until its resource claims are usable: {why}; see kubectl describe pod"
        ));
    }
    let cache = cluster(objects, Deadline::default())?;
    view.avoids_stock_kubelets = must_avoid_stock_kubelets(pod, objects, &cache);
    let filters = Filters::new(&profile, &view, &cache);
    for node in cache.nodes() {
        // As in the scheduler, pods of equal or higher priority that are nominated for the node
        // count as running on it.
        let with_nominated = cache.with_nominated(node, &view);
        report.nodes.push(node_report(
            &view,
            with_nominated.as_ref().unwrap_or(node),
            &filters,
        ));
    }
    if report.nodes.is_empty() {
        report
            .notes
            .push("the cluster has no nodes: join one".to_owned());
    }
    report.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(report)
}

fn general_notes(pod: &Pod, config: &Config) -> Vec<String> {
    let mut notes = Vec::new();
    for gate in pod
        .spec
        .iter()
        .flat_map(|spec| &spec.scheduling_gates)
        .flatten()
    {
        notes.push(format!(
            "scheduling gate {} holds it: remove it from spec.schedulingGates",
            gate.name
        ));
    }
    if config.profile(pod).is_none() {
        let name = pod::scheduler_of(pod);
        notes.push(format!("it waits for scheduler {name:?}: check that it runs, or pass --scheduler-config if it is a profile; the default plugins are used below"));
    }
    if let Some(message) =
        condition(pod, "PodScheduled").and_then(|scheduled| scheduled.message.as_ref())
    {
        notes.push(format!("its status says: {message}"));
    }
    if let Some(node) = pod::nominated_node(pod) {
        notes.push(format!(
            "it is nominated for node {node}, and waits for preempted pods to terminate"
        ));
    }
    for extender in config.extenders_of(pod) {
        notes.push(format!(
            "extender {} was not called, and may refuse more nodes",
            extender.url
        ));
    }
    notes
}

/// Builds the scheduler's cache from a snapshot. The result is incomplete if `deadline` passes,
/// which the default one never does.
pub(crate) fn cluster(objects: &Snapshot, deadline: Deadline) -> Result<Cluster, Undecodable> {
    let mut cluster = Cluster::default();
    for node in deadline.until_expired(objects.all::<Node>(None)) {
        cluster.set_node(&*node?);
    }
    for slice in deadline.until_expired(objects.all::<ResourceSlice>(None)) {
        let slice = slice?;
        cluster
            .devices
            .set_slice(&name_of(&*slice).name, Some(slice));
    }
    for claim in deadline.until_expired(objects.all::<ResourceClaim>(None)) {
        let claim = claim?;
        cluster
            .devices
            .set_claim(&name_of(&*claim), claims::allocation(&claim));
    }
    for pod in deadline.until_expired(objects.all::<Pod>(None)) {
        let pod = pod?;
        let mut view = PodView::read(&pod);
        view.info
            .resolve_namespaces(|selector| peers::namespaces(selector, objects));
        match pod::nominated_node(&pod) {
            Some(node) if pod::needs_node(&pod) => cluster.nominate(&view, node),
            _ if is_terminal(&pod) => {}
            _ => cluster.set_pod(view.info),
        }
    }
    Ok(cluster)
}

fn node_report(pod: &PodView, node: &NodeView, filters: &Filters<'_>) -> NodeReport {
    let mut seen_advice = std::collections::HashSet::new();
    let refusals = filters.refusals(node).map(|(plugin, unfit)| {
        let mut advice = (plugin.advice)(pod, node);
        // Several plugins may give the same advice. `insert` is false for a line that was seen.
        advice.retain(|line| seen_advice.insert(line.clone()));
        Finding {
            plugin: plugin.name,
            reason: unfit.reasons.join(", "),
            advice,
        }
    });
    NodeReport {
        name: node.name.clone(),
        refusals: refusals.collect(),
    }
}
