//! NodeRestriction for pods: a node creates only mirror pods that reference no API object, and
//! updates, evicts and deletes only its own pods.

use super::change::{Operation, Request};
use crate::authz::node_authorizer::{MIRROR, config_map_names, is_mirror, secret_names};
use k8s_openapi::api::core::v1::{Pod, PodSpec, Volume};
use serde_json::Value;

/// The volume sources that a node mounts without reading an API object, unless they have a
/// `secretRef`. Any other source is refused, so a source that Kubernetes adds later is safe by
/// default.
const LOCAL_VOLUMES: &str = "awsElasticBlockStore azureDisk cephfs cinder downwardAPI emptyDir fc flexVolume flocker gcePersistentDisk \
    gitRepo hostPath image iscsi nfs photonPersistentDisk portworxVolume quobyte rbd scaleIO storageos vsphereVolume";

pub(super) fn admit(request: &Request<'_>) -> Result<(), String> {
    let node = request.node;
    let require_own_pod = |verb: &str| match node_of(request.old()?) == node {
        true => Ok(()),
        false => Err(format!(
            "node {node:?} can only {verb} pods with spec.nodeName set to itself"
        )),
    };
    match (request.change.subresource, request.change.operation) {
        ("", Operation::Create) => create(request, request.object()?),
        ("", Operation::Delete) => require_own_pod("delete"),
        ("", Operation::Update) => Err(format!(
            "{}, node {node:?} can only create and delete mirror pods",
            request.unexpected_operation()
        )),
        ("status", Operation::Update) => {
            require_own_pod("update pod status for")?;
            status(node, request.old()?, request.object()?)
        }
        ("eviction", Operation::Create) => require_own_pod("evict"),
        ("status" | "eviction", _) => Err(request.unexpected_operation()),
        (other, _) => Err(format!(
            "unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"
        )),
    }
}

fn node_of(pod: &Pod) -> &str {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    node.unwrap_or_default()
}

/// Checks a status update. Changed labels could attract a Service's traffic, and changed claim statuses would give the
/// node access to other ResourceClaims.
fn status(node: &str, old: &Pod, new: &Pod) -> Result<(), String> {
    let labels = |pod: &Pod| pod.metadata.labels.clone().unwrap_or_default();
    let claims = |pod: &Pod| {
        pod.status
            .as_ref()
            .and_then(|status| status.resource_claim_statuses.clone())
            .unwrap_or_default()
    };
    let extended = |pod: &Pod| pod.status.as_ref()?.extended_resource_claim_status.clone();
    let changed = if labels(old) != labels(new) {
        "labels through pod status"
    } else if claims(old) != claims(new) {
        "resource claim statuses"
    } else if extended(old) != extended(new) {
        "extended resource claim status"
    } else {
        return Ok(());
    };
    Err(format!("node {node:?} cannot update {changed}"))
}

fn create(request: &Request<'_>, pod: &Pod) -> Result<(), String> {
    let node = request.node;
    let refuse_without = |what: &str| {
        Err(format!(
            "node {node:?} can only create pods with {what} set to itself"
        ))
    };
    if !is_mirror(pod) {
        return Err(format!(
            "pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"
        ));
    }
    if node_of(pod) != node {
        return refuse_without("spec.nodeName");
    }
    let owner = match pod.metadata.owner_references.as_deref().unwrap_or_default() {
        [_, _, ..] => return refuse_without("a single owner reference"),
        [owner] if owner.api_version == "v1" && owner.kind == "Node" && owner.name == node => owner,
        _ => return refuse_without("an owner reference"),
    };
    if owner.controller != Some(true) {
        return refuse_without("a controller owner reference");
    }
    if owner.block_owner_deletion == Some(true) {
        return Err(format!(
            "node {node:?} must not set blockOwnerDeletion on an owner reference"
        ));
    }
    let uid = request
        .view
        .uid_of_node(node)
        .ok_or_else(|| format!("node {node:?} not found"))?;
    if owner.uid != uid {
        return Err(format!(
            "node {node} UID mismatch: expected {} got {uid}",
            owner.uid
        ));
    }
    match pod.spec.as_ref().and_then(api_reference) {
        Some(what) => Err(format!(
            "node {node:?} can not create pods that reference {what}"
        )),
        None => Ok(()),
    }
}

/// The first kind of API object that the pod references. This follows upstream's
/// `HasAPIObjectReference`.
fn api_reference(spec: &PodSpec) -> Option<&'static str> {
    let account = spec.service_account_name.as_deref().unwrap_or_default();
    let claims = spec.resource_claims.as_deref().unwrap_or_default();
    if !account.is_empty() {
        Some("serviceaccounts")
    } else if !secret_names(spec).is_empty() {
        Some("secrets")
    } else if !config_map_names(spec).is_empty() {
        Some("configmaps")
    } else if !claims.is_empty() {
        Some("resourceclaims")
    } else {
        spec.volumes.iter().flatten().find_map(volume_reference)
    }
}

fn volume_reference(volume: &Volume) -> Option<&'static str> {
    let Value::Object(sources) = caravel_codec::to_value(volume) else {
        return Some("an unknown volume type");
    };
    sources
        .iter()
        .find_map(|(source, value)| match source.as_str() {
            "name" => None,
            source if LOCAL_VOLUMES.split(' ').any(|local| local == source) => {
                value.get("secretRef").map(|_| "secrets")
            }
            "configMap" => Some("configmaps (via configmap volumes)"),
            "secret" => Some("secrets (via secret volumes)"),
            "azureFile" => Some("secrets (via azureFile volumes)"),
            "csi" => Some("csidrivers (via CSI volumes)"),
            "glusterfs" => Some("endpoints (via glusterFS volumes)"),
            "persistentVolumeClaim" => Some("persistentvolumeclaims"),
            "ephemeral" => Some("persistentvolumeclaims (via ephemeral volumes)"),
            "projected" => {
                let projections = value["sources"].as_array().into_iter().flatten();
                let mut kinds = projections
                    .filter_map(Value::as_object)
                    .flat_map(|one| one.keys());
                kinds.find_map(|kind| match kind.as_str() {
                    "downwardAPI" => None,
                    "serviceAccountToken" => Some("serviceaccounts (via projected volumes)"),
                    "clusterTrustBundle" => Some("clustertrustbundles"),
                    "podCertificate" => Some("podcertificates"),
                    _ => Some("an unknown source of a projected volume"),
                })
            }
            _ => Some("an unknown volume type"),
        })
}
