//! Provisions and deletes the volumes of `caravel.io/shared-fs`: each is a directory on NFS, CephFS
//! or GlusterFS (ADR 91).
//!
//! A node mounts the file system, and creates or deletes the directory. The controller polls for
//! the result, so a file system that hangs blocks none of its workers.
//!
//! A reconcile returns a *plan*: the actions to run, in order. An action that fails stops the rest
//! of the plan. Every poll has the same plan, such as "request the directory, then create the
//! PersistentVolume", and the node's response decides how far it gets:
//!
//! ```text
//! a conflict error   the node is still working: the plan stops, and the next poll asks it again
//! any other error    the plan stops, and the next poll reports the error and tries the next node
//! success            the rest of the plan runs
//! ```

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::storage::PROVISIONED_BY;
use caravel_api::{NodeName, ObjectMetaExt, time};
use caravel_pod::placement::NodeTerm;
use caravel_pod::shared_fs::{DRIVER, PROVISIONER, Share};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, SecretReference,
    TopologySelectorTerm, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Attempts, Plan, reference};
use crate::engine::writes::outcomes::Verb;
use crate::query::summary::{Summaries, Summary};
use crate::storage::actions::{self, COMPONENT, FINALIZER, event, warning};
use crate::storage::binding::annotate;
use crate::storage::local_path::directory;
use crate::storage::matching::claim_spec;

const POLL_SECONDS: i64 = 15;
/// A node that has not finished after this long counts as failed, since its mount may hang.
const NODE_TIMEOUT: Duration = Duration::from_secs(600);
/// The name of the failure counter and of the timer that each reconcile passes on to the next.
const STATE_KEY: &str = "shared-fs";

/// Plans to create the claim's directory, and then its PersistentVolume.
pub fn provision(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    context: &ReconcileContext<'_>,
) -> Plan {
    let report_failure = |why: String| {
        let class = class.metadata.name();
        let message = format!("failed to provision volume with StorageClass {class:?}: {why}");
        vec![warning(claim, "ProvisioningFailed", message)]
    };
    let wanted = claim_spec(claim);
    if wanted.selector.is_some() || wanted.data_source.is_some() || wanted.data_source_ref.is_some()
    {
        return Plan::of(report_failure(format!(
            "{PROVISIONER} supports neither a selector nor a data source"
        )));
    }
    let name = format!("pvc-{}", claim.metadata.uid());
    let spec = volume_spec(&name, claim, class);
    if let Err(error) = Share::of_volume(&spec) {
        return Plan::of(report_failure(error.to_string()));
    }
    let message = format!("Successfully provisioned volume {name} using {PROVISIONER}");
    let mut volume = PersistentVolume {
        spec: Some(spec.clone()),
        ..PersistentVolume::default()
    };
    let needs_finalizer = !matches!(class.reclaim_policy.as_deref(), Some("Retain" | ""));
    volume.metadata.name = Some(name);
    volume.metadata.finalizers = needs_finalizer.then(|| vec![FINALIZER.to_owned()]);
    annotate(&mut volume.metadata, PROVISIONED_BY, PROVISIONER);
    let on_success = vec![
        Action::create(&volume),
        event(claim, "ProvisioningSucceeded", message),
    ];
    request_from_a_node(
        cluster,
        spec,
        Verb::Provision,
        context,
        report_failure,
        on_success,
    )
}

/// Plans to delete the volume's directory, and then the PersistentVolume.
pub fn delete(
    cluster: &Cluster,
    volume: &PersistentVolume,
    context: &ReconcileContext<'_>,
) -> Plan {
    const REASON: &str = "VolumeFailedDelete";
    // These writes remove the finalizer and delete the PersistentVolume, unless that is done.
    let on_success = actions::remove_object(volume);
    if on_success.is_empty() {
        return Plan::nothing();
    }
    let phase = volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    // Only the first failure is written to the volume's status, and later ones are only Events.
    // Otherwise each new message would trigger the next reconcile at once, without a back-off.
    let report_failure = |why: String| match phase {
        Some("Failed") => vec![Action::Emit(EventRecord::warning(
            reference(volume),
            COMPONENT,
            REASON,
            why,
        ))],
        _ => actions::failed(volume, REASON, &why).actions,
    };
    let spec = volume.spec.clone().unwrap_or_default();
    request_from_a_node(
        cluster,
        spec,
        Verb::Discard,
        context,
        report_failure,
        on_success,
    )
}

/// Returns the plan of one poll. It requests that a node creates (`Verb::Provision`) or deletes
/// (`Verb::Discard`) the directory. The actions in `on_success` run only once the node has done so.
fn request_from_a_node(
    cluster: &Cluster,
    volume: PersistentVolumeSpec,
    verb: Verb,
    context: &ReconcileContext<'_>,
    report_failure: impl Fn(String) -> Vec<Action>,
    on_success: Vec<Action>,
) -> Plan {
    let mut plan = Plan::nothing();
    plan.again(time::after(context.now, POLL_SECONDS));
    let nodes = eligible_nodes(cluster, &volume);
    if nodes.is_empty() {
        plan.actions = report_failure("no node is ready to mount the file system".into());
        return plan;
    }
    // `context.last` has the results of the previous reconcile.
    let mut failure_count = context
        .last
        .counters
        .get(STATE_KEY)
        .map_or(0, |attempts| attempts.times);
    let waited = context.last.timer_elapsed.get(STATE_KEY);
    // `refusal` returns the error of the previous poll's request. The node has failed if that is
    // not a conflict, or if the node has taken too long.
    if let Some(error) = context
        .last
        .refusal(verb)
        .filter(|error| !error.is_conflict())
    {
        failure_count = failure_count.wrapping_add(1);
        plan.actions = report_failure(error.to_string());
    } else if waited.is_some_and(|waited| *waited >= NODE_TIMEOUT) {
        failure_count = failure_count.wrapping_add(1);
        plan.actions =
            report_failure("a node has not finished within ten minutes; trying the next".into());
    } else {
        // Keep the timer running. The branches above leave it out, which resets it.
        plan.running_timers.insert(STATE_KEY.into());
    }
    plan.counters.insert(
        STATE_KEY.into(),
        Attempts {
            times: failure_count,
            last: context.now,
        },
    );
    // The number of failures selects the node, so each failure moves on to the next node.
    plan.push(Action::SharedDirectory {
        node: nodes[failure_count as usize % nodes.len()].clone(),
        volume: Box::new(volume),
        // The wanted state: true creates the directory, and false deletes it.
        exists: verb == Verb::Provision,
    });
    plan.actions.extend(on_success);
    plan
}

/// The labels of a Caravel node that is ready. The view `Summaries<ReadyNode>` caches them for all
/// such nodes.
#[derive(PartialEq)]
struct ReadyNode(BTreeMap<String, String>);

impl Summary for ReadyNode {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        (caravel_net::node::is_ready(node) && caravel_net::node::is_caravel(node))
            .then(|| Self(node.metadata.labels.clone().unwrap_or_default()))
    }
}

/// The ready nodes that the volume's node affinity allows.
fn eligible_nodes(cluster: &Cluster, volume: &PersistentVolumeSpec) -> Vec<NodeName> {
    let required = volume
        .node_affinity
        .iter()
        .flat_map(|affinity| &affinity.required);
    let terms = required.flat_map(|selector| &selector.node_selector_terms);
    let terms = Vec::from_iter(terms.map(NodeTerm::read));
    let nodes = cluster.view::<Summaries<ReadyNode>>();
    nodes
        .iter()
        .filter(|(key, node)| {
            terms.is_empty() || terms.iter().any(|term| term.matches(&key.name, &node.0))
        })
        .map(|(key, _)| NodeName::new(key.name.as_str()))
        .collect()
}

/// Builds the volume's spec. It copies all of the class's parameters, so the volume still works
/// if the class is deleted.
fn volume_spec(
    name: &str,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
) -> PersistentVolumeSpec {
    let wanted = claim_spec(claim);
    let mut parameters = class.parameters.clone().unwrap_or_default();
    let secret = SecretReference {
        name: parameters.remove("secretName"),
        namespace: parameters.remove("secretNamespace"),
    };
    let terms = Vec::from_iter(class.allowed_topologies.iter().flatten().map(node_term));
    PersistentVolumeSpec {
        access_modes: wanted.access_modes.clone(),
        capacity: wanted
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.clone()),
        claim_ref: Some(reference(claim)),
        csi: Some(CSIPersistentVolumeSource {
            driver: DRIVER.into(),
            volume_handle: directory(name, claim),
            fs_type: parameters.get("type").cloned(),
            volume_attributes: Some(parameters),
            node_stage_secret_ref: (secret != SecretReference::default()).then_some(secret),
            ..CSIPersistentVolumeSource::default()
        }),
        mount_options: class.mount_options.clone(),
        node_affinity: (!terms.is_empty()).then_some(VolumeNodeAffinity {
            required: Some(NodeSelector {
                node_selector_terms: terms,
            }),
        }),
        persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
        storage_class_name: class.metadata.name.clone(),
        volume_mode: wanted.volume_mode.clone(),
        ..PersistentVolumeSpec::default()
    }
}

fn node_term(topology: &TopologySelectorTerm) -> NodeSelectorTerm {
    let rules = topology.match_label_expressions.iter().flatten();
    let rules = rules.map(|rule| NodeSelectorRequirement {
        key: rule.key.clone(),
        operator: "In".into(),
        values: Some(rule.values.clone()),
    });
    NodeSelectorTerm {
        match_expressions: Some(rules.collect()),
        match_fields: None,
    }
}
