//! The built-in local-path provisioner. Each of its volumes is a directory on the node where the
//! claim's first pod runs.
//!
//! Follows Rancher's local-path-provisioner as k3s configures it: `local` volumes with node
//! affinity. If the StorageClass has `Immediate` binding, no pod determines the node. The
//! provisioner then chooses, among the nodes with enough space, the one with the fewest local-path
//! volumes.
//!
//! [`provision`] and [`expand`] write nothing themselves. They return a [`Plan`] of API writes.

#[cfg(test)]
mod disabled_tests;
mod ledger;
mod support;

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::storage::{
    LOCAL_PATH, NODE_PATH, PROVISIONED_BY, SELECTED_NODE, SIZE_ENFORCED, annotation, claim_bytes,
    local_path_parameters, volume_bytes, volume_class,
};
use caravel_api::{ObjectMetaExt, ObjectName, time};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{
    LocalVolumeSource, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::{Action, Plan, reference};
use crate::engine::writes::outcomes::Verb;
use crate::query::summary::{Summaries, Summary};
use crate::settings::Settings;
use crate::storage::actions::{FINALIZER, event, warning};
use crate::storage::binding::{annotate, unannotate};
use crate::storage::matching::{self, claim_spec};

pub use ledger::{Fit, Ledger, ON_NODE, Request};

const HOSTNAME: &str = "kubernetes.io/hostname";
/// The delay before a failed provisioning or expansion is retried.
const RETRY_SECONDS: i64 = 15;

/// Whether the built-in provisioner expands and deletes this volume.
///
/// While `local_storage` is off, Rancher's provisioner may run under the same name. A volume then
/// also needs the annotation or the finalizer that only the built-in provisioner sets.
pub(super) fn is_own(volume: &PersistentVolume, settings: &Settings) -> bool {
    let meta = &volume.metadata;
    let mut finalizers = meta.finalizers.iter().flatten();
    let is_marked =
        annotation(meta, SIZE_ENFORCED).is_some() || finalizers.any(|name| name == FINALIZER);
    annotation(meta, PROVISIONED_BY) == Some(LOCAL_PATH) && (settings.local_storage || is_marked)
}

/// Plans the provisioning of the claim's volume, or reports why it is not possible. It checks the
/// claim, chooses a node, and checks that node's space. `Action::provision` then has the node
/// create the directory, and creates the PersistentVolume.
pub fn provision(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let class_name = class.metadata.name();
    let failure = |why: String| {
        warning(
            claim,
            "ProvisioningFailed",
            format!("failed to provision volume with StorageClass {class_name:?}: {why}"),
        )
    };
    if let Some(why) = unsupported(claim, class) {
        return Ok(Plan::of(vec![failure(why)]));
    }
    let Some(request) = Request::of(claim, class) else {
        return Ok(Plan::nothing());
    };
    // The ledger has the disk space that each node has left.
    let ledger = read_ledger(cluster, claim);
    // Use the node that the scheduler has selected, if any.
    let chosen = match annotation(&claim.metadata, SELECTED_NODE) {
        Some(node) => cluster
            .get::<Node>(&ObjectName::cluster(node))?
            .ok_or_else(|| format!("node {node:?} not found")),
        None => best_node(cluster, class, &ledger, &request)?
            .ok_or_else(|| "no node is ready to hold the volume".to_owned()),
    };
    let node = match chosen {
        Ok(node) => node,
        Err(why) => return Ok(retry_later(claim, failure(why), context)),
    };
    // If the previous reconcile failed to provision the volume, report that before trying again.
    if let Some(error) = context.last.refusal(Verb::Provision) {
        return Ok(retry_later(claim, failure(error.to_string()), context));
    }
    let node_name = node.metadata.name();
    let overcommit_warning = match check_space(&ledger, node_name, &request) {
        Verdict::Allowed => None,
        Verdict::Overcommitted(why) => Some(why),
        Verdict::Refused(why) => return Ok(retry_later(claim, failure(why), context)),
    };
    let mut volume = new_volume(claim, class, &node);
    if !request.node_path.is_empty() {
        annotate(&mut volume.metadata, NODE_PATH, &request.node_path);
    }
    let message = format!(
        "Successfully provisioned volume {} using {LOCAL_PATH}",
        volume.metadata.name()
    );
    let mut plan = Plan::of(vec![
        Action::provision(node_name, &volume),
        event(claim, "ProvisioningSucceeded", message),
    ]);
    if let Some(why) = overcommit_warning {
        plan.push(warning(claim, "StorageOvercommitted", why));
    }
    Ok(plan)
}

/// Raises the volume's capacity to the claim's request. If a disk quota enforces the size, the node
/// raises the quota too.
pub fn expand(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let node = annotation(&volume.metadata, ON_NODE).unwrap_or_default();
    let growth = growth_request(cluster, claim, volume)?;
    // Raising a quota uses `Action::provision` too. If that failed in the previous reconcile,
    // report the error and retry later. Otherwise check that the node has space for the growth.
    let previous_error = context.last.refusal(Verb::Provision);
    let verdict = match previous_error {
        Some(error) => Verdict::Refused(error.to_string()),
        None if growth.bytes == 0 => Verdict::Allowed,
        None => check_space(&read_ledger(cluster, claim), node, &growth),
    };
    let overcommit_warning = match verdict {
        Verdict::Allowed => None,
        Verdict::Overcommitted(why) => Some(why),
        Verdict::Refused(why) => {
            let mut plan = Plan::of(vec![warning(claim, "VolumeResizeFailed", why)]);
            plan.again(time::after(context.now, RETRY_SECONDS));
            return Ok(plan);
        }
    };
    let mut resized_volume = volume.clone();
    let capacity = &mut resized_volume.spec.get_or_insert_default().capacity;
    // The volume may already be large enough, in which case only the claim's status changes.
    if matching::capacity(volume) < matching::requested(claim) {
        let resources = claim_spec(claim).resources.as_ref();
        *capacity = resources.and_then(|resources| resources.requests.clone());
    }
    let mut resized_claim = claim.clone();
    resized_claim.status.get_or_insert_default().capacity = capacity.clone();
    let has_quota = annotation(&volume.metadata, SIZE_ENFORCED) == Some("true");
    let resize = if has_quota {
        Action::provision(node, &resized_volume)
    } else {
        Action::update(&resized_volume)
    };
    let name = volume.metadata.name();
    let mut plan = Plan::of(vec![
        resize,
        Action::update_status(&resized_claim),
        event(
            claim,
            "VolumeResizeSuccessful",
            format!("ExpandVolume succeeded for volume {name}"),
        ),
    ]);
    if let Some(why) = overcommit_warning {
        plan.push(warning(claim, "StorageOvercommitted", why));
    }
    Ok(plan)
}

/// The additional space that the volume needs to reach the claim's size.
fn growth_request(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Result<Request, Undecodable> {
    let class = cluster.get::<StorageClass>(&ObjectName::cluster(volume_class(volume)))?;
    let overcommit = match class.and_then(|class| Request::of(claim, &class)) {
        Some(request) => request.overcommit,
        // Only a valid local-path class can forbid overcommitting.
        None => true,
    };
    let node_path = annotation(&volume.metadata, NODE_PATH).unwrap_or_default();
    Ok(Request {
        node_path: node_path.to_owned(),
        bytes: claim_bytes(claim).saturating_sub(volume_bytes(volume)),
        overcommit,
    })
}

/// Reads how much disk space each node has left for the claim. Other pending claims use up space
/// too, but only those with a lower UID. Otherwise two claims could block each other for ever.
fn read_ledger(cluster: &Cluster, claim: &PersistentVolumeClaim) -> Ledger {
    Ledger::read(cluster, |other| other.metadata.uid < claim.metadata.uid)
}

/// Whether a volume may be created or expanded. Each string is the message for an event.
enum Verdict {
    Allowed,
    /// Space is short, but the class allows overcommitting.
    Overcommitted(String),
    Refused(String),
}

fn check_space(ledger: &Ledger, node: &str, request: &Request) -> Verdict {
    let why = match ledger.fit(node, request) {
        Fit::Fits | Fit::Unknown => return Verdict::Allowed,
        // The node itself reports what is wrong with its default directory.
        Fit::NoDirectory if request.node_path.is_empty() => return Verdict::Allowed,
        Fit::NoDirectory => {
            let path = &request.node_path;
            return Verdict::Refused(format!("node {node:?} has no writable directory {path}"));
        }
        Fit::NotFree => format!("node {node:?} has less free space than the volume may use"),
        Fit::Overcommitted => format!("the volumes on node {node:?} add up to more than its disk"),
    };
    if request.overcommit {
        Verdict::Overcommitted(why)
    } else {
        Verdict::Refused(why)
    }
}

/// Reports a failure and arranges a retry. If the scheduler selected the node, the claim's
/// selected-node annotation is removed, which makes the scheduler choose again. Any other claim is
/// requeued.
fn retry_later(
    claim: &PersistentVolumeClaim,
    failure: Action,
    context: &ReconcileContext<'_>,
) -> Plan {
    let mut plan = Plan::of(vec![failure]);
    if annotation(&claim.metadata, SELECTED_NODE).is_some() {
        let mut unselected = claim.clone();
        unannotate(&mut unselected.metadata, SELECTED_NODE);
        plan.push(Action::update(&unselected));
    } else {
        plan.again(time::after(context.now, RETRY_SECONDS));
    }
    plan
}

/// The reason why the claim or its class cannot be provisioned as a directory, if any.
fn unsupported(claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<String> {
    if let Some(why) = support::refusal(claim) {
        return Some(why);
    }
    if class
        .mount_options
        .as_ref()
        .is_some_and(|options| !options.is_empty())
    {
        return Some("mount options are not supported by the provisioner".to_owned());
    }
    match local_path_parameters(class) {
        Ok(_) => None,
        Err(error) => Some(error.to_string()),
    }
}

/// Chooses among the schedulable nodes that the class allows. The node where the volume fits best
/// wins. A tie goes to the node with the fewest local-path volumes.
fn best_node(
    cluster: &Cluster,
    class: &StorageClass,
    ledger: &Ledger,
    request: &Request,
) -> Result<Option<Arc<Node>>, Undecodable> {
    // This is a cached list of the schedulable nodes with their labels.
    let nodes = cluster.view::<Summaries<Schedulable>>();
    let best = nodes
        .iter()
        .filter(|(_, node)| allowed(class, &node.labels))
        .map(|(name, _)| name)
        .min_by_key(|node| {
            (
                ledger.fit(&node.name, request),
                ledger.volumes_on(&node.name),
            )
        });
    match best {
        Some(name) => cluster.get(name),
        None => Ok(None),
    }
}

/// The labels of a node that accepts new pods.
#[derive(PartialEq)]
struct Schedulable {
    labels: BTreeMap<String, String>,
}

impl Summary for Schedulable {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        takes_pods(node).then(|| Schedulable {
            labels: node.metadata.labels.clone().unwrap_or_default(),
        })
    }
}

/// Whether the node is a ready Caravel node, and is neither cordoned nor tainted against new pods.
pub fn takes_pods(node: &Node) -> bool {
    let spec = node.spec.clone().unwrap_or_default();
    let is_tainted = spec
        .taints
        .iter()
        .flatten()
        .any(|taint| taint.effect != "PreferNoSchedule");
    caravel_net::node::is_caravel(node)
        && caravel_net::node::is_ready(node)
        && !is_tainted
        && spec.unschedulable != Some(true)
}

/// Whether the class's `allowedTopologies` permit a node with these labels. All rules of one term
/// must match, and a term without rules matches no node.
pub fn allowed(class: &StorageClass, labels: &BTreeMap<String, String>) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().any(|term| {
            let rules = term.match_label_expressions.as_deref().unwrap_or_default();
            !rules.is_empty()
                && rules.iter().all(|rule| {
                    labels
                        .get(&rule.key)
                        .is_some_and(|value| rule.values.contains(value))
                })
        })
}

fn new_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> PersistentVolume {
    let uid = claim.metadata.uid();
    let name = format!("pvc-{uid}");
    let node_name = node.metadata.name.clone().unwrap_or_default();
    let spec = claim_spec(claim);
    let is_deleted_with_claim = !matches!(class.reclaim_policy.as_deref(), Some("Retain" | ""));
    let mut metadata = ObjectMeta {
        name: Some(name.clone()),
        finalizers: is_deleted_with_claim.then(|| vec![FINALIZER.to_owned()]),
        ..ObjectMeta::default()
    };
    annotate(&mut metadata, PROVISIONED_BY, LOCAL_PATH);
    annotate(&mut metadata, ON_NODE, &node_name);
    PersistentVolume {
        metadata,
        spec: Some(PersistentVolumeSpec {
            access_modes: spec.access_modes.clone(),
            capacity: spec
                .resources
                .as_ref()
                .and_then(|resources| resources.requests.clone()),
            claim_ref: Some(reference(claim)),
            local: Some(LocalVolumeSource {
                path: directory(&name, claim),
                ..LocalVolumeSource::default()
            }),
            node_affinity: Some(VolumeNodeAffinity {
                required: Some(node_affinity(node, &node_name)),
            }),
            persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
            storage_class_name: class.metadata.name.clone(),
            volume_mode: Some("Filesystem".to_owned()),
            ..PersistentVolumeSpec::default()
        }),
        status: None,
    }
}

/// The name of a volume's directory: `<volume>_<namespace>_<claim>`, cut to the 255 bytes that a
/// file name may have.
pub fn directory(volume: &str, claim: &PersistentVolumeClaim) -> String {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let mut name = format!(
        "{volume}_{}_{}",
        text(&claim.metadata.namespace),
        text(&claim.metadata.name)
    );
    name.truncate(name.floor_char_boundary(255));
    name
}

/// The node affinity that restricts a volume to the node with this name.
pub fn node_affinity(node: &Node, name: &str) -> NodeSelector {
    let rule = |key: &str, value: &str| NodeSelectorRequirement {
        key: key.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![value.to_owned()]),
    };
    let label = node
        .metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(HOSTNAME));
    // The hostname label alone is not enough, because a node can change its own labels to those of
    // another node. The label is included for the tools that read it.
    let term = NodeSelectorTerm {
        match_expressions: label.map(|hostname| vec![rule(HOSTNAME, hostname)]),
        match_fields: Some(vec![rule("metadata.name", name)]),
    };
    NodeSelector {
        node_selector_terms: vec![term],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_label_cannot_move_a_volume_to_another_node() {
        // The node `own` has given itself the hostname label of the node `victim`.
        let node = json!({"metadata": {"labels": {super::HOSTNAME: "victim"}}});
        let selector = super::node_affinity(&serde_json::from_value(node).unwrap(), "own");
        let term = caravel_pod::placement::NodeTerm::read(&selector.node_selector_terms[0]);
        let labels = [(super::HOSTNAME.to_owned(), "victim".to_owned())].into();
        assert!(term.matches("own", &labels));
        assert!(!term.matches("victim", &labels));
    }
}
