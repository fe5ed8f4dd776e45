//! NodeRestriction for Nodes: a node registers and updates its own Node. It may not change its
//! taints or set reserved labels, with which it could attract pods that are not meant for it.

use super::change::{Operation, Request};
use caravel_api::Selector;
use k8s_openapi::api::core::v1::{Node, Taint};
use std::collections::BTreeMap;

/// Checks a write to a Node. `request.node` is the name of the node that sent the request.
pub(super) fn admit(request: &Request<'_>) -> Result<(), String> {
    let Request { node, change, .. } = request;
    if change.name != *node {
        return Err(format!(
            "node {node:?} is not allowed to modify node {:?}",
            change.name
        ));
    }
    let old: Option<&Node> = match change.operation {
        Operation::Create => None,
        Operation::Update => Some(request.old()?),
        Operation::Delete => return Ok(()),
    };
    let new: &Node = request.object()?;
    let config_source = |of: &Node| of.spec.as_ref()?.config_source.clone();
    let new_source = config_source(new);
    if new_source.is_some() && new_source != old.and_then(config_source) {
        return Err(format!(
            "node {node:?} is not allowed to set a new non-nil configSource"
        ));
    }
    let labels = |of: &Node| of.metadata.labels.clone().unwrap_or_default();
    let mut forbidden = changed_keys(&old.map(labels).unwrap_or_default(), &labels(new));
    forbidden.retain(|label| !may_label(label));
    let forbidden = forbidden.join(", ");
    let owners = |of: &Node| of.metadata.owner_references.clone().unwrap_or_default();
    match old {
        Some(old) if taints(old) != taints(new) => {
            Err(format!("node {node:?} is not allowed to modify taints"))
        }
        Some(old) if owners(old) != owners(new) => Err(format!(
            "node {node:?} is not allowed to modify ownerReferences"
        )),
        _ if forbidden.is_empty() => Ok(()),
        Some(_) => Err(format!("is not allowed to modify labels: {forbidden}")),
        None => Err(format!(
            "node {node:?} is not allowed to set the following labels: {forbidden}"
        )),
    }
}

fn taints(node: &Node) -> &[Taint] {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref());
    taints.unwrap_or_default()
}

fn changed_keys(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Vec<String> {
    let mut keys: Vec<String> = old
        .keys()
        .chain(new.keys())
        .filter(|k| old.get(*k) != new.get(*k))
        .cloned()
        .collect();
    keys.sort();
    keys.dedup();
    keys
}

/// Whether a node can make itself match `selector`. A node can set the labels that `may_label`
/// allows, and can remove any other label by deleting its Node and registering again.
pub fn can_match_itself(selector: &Selector) -> bool {
    let mut requirements = selector.requirements.iter();
    requirements.all(|term| may_label(&term.key) || term.matches(&BTreeMap::new()))
}

/// Whether a node may set this label on itself. Within `kubernetes.io` and `k8s.io` it may set only
/// the kubelet's labels, and never a label under `node-restriction.kubernetes.io`.
pub(super) fn may_label(label: &str) -> bool {
    const KUBELET_LABELS: &[&str] = &[
        "beta.kubernetes.io/arch",
        "beta.kubernetes.io/instance-type",
        "beta.kubernetes.io/os",
        "failure-domain.beta.kubernetes.io/region",
        "failure-domain.beta.kubernetes.io/zone",
        "failure-domain.kubernetes.io/region",
        "failure-domain.kubernetes.io/zone",
        "kubernetes.io/arch",
        "kubernetes.io/hostname",
        "kubernetes.io/instance-type",
        "kubernetes.io/os",
        "node.kubernetes.io/instance-type",
        "topology.kubernetes.io/region",
        "topology.kubernetes.io/zone",
        "node.kubernetes.io/exclude-from-external-load-balancers",
    ];
    let Some((domain, _)) = label.split_once('/') else {
        return true;
    };
    let within = |suffix: &str| domain == suffix || domain.ends_with(&format!(".{suffix}"));
    if within("node-restriction.kubernetes.io") {
        return false;
    }
    if !within("kubernetes.io") && !within("k8s.io") {
        return true;
    }
    KUBELET_LABELS.contains(&label)
        || within("kubelet.kubernetes.io")
        || within("node.kubernetes.io")
}
