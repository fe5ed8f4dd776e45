//! The claims that a pod uses, with the volumes that they are bound to: read anew whenever its volumes are set up.

pub(crate) mod exclusive;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::{LOCAL_PATH, NODE_PATH, PROVISIONED_BY, annotation};
use caravel_pod::placement::NodeTerm;
use caravel_volumes::{Claimed, local_path, needs};
use k8s_openapi::api::core::v1::{
    Node, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim, Pod,
};

use crate::sources::api::{Api, code, told};
use crate::sources::objects::FetchError;

/// By name; what the API server says is not there is left out.
pub(crate) async fn of_pod(api: &Api, pod: &Pod) -> Result<BTreeMap<String, Claimed>, FetchError> {
    let namespace = pod.metadata.namespace();
    let mut found = BTreeMap::new();
    for name in needs(pod).claims {
        let claims = api.namespaced::<PersistentVolumeClaim>(namespace);
        let claim = there(
            "persistentvolumeclaim",
            &name,
            api.request(claims.get(&name)).await,
        )?;
        let Some(claim) = claim else { continue };
        let bound = claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_name.clone())
            .filter(|volume| !volume.is_empty());
        let volume = match bound {
            Some(volume) => {
                let volumes = caravel_client::Api::<PersistentVolume>::all(api.client());
                there(
                    "persistentvolume",
                    &volume,
                    api.request(volumes.get(&volume)).await,
                )?
            }
            None => None,
        };
        let claimed = Claimed {
            claim: Arc::new(claim),
            volume: volume.map(Arc::new),
        };
        found.insert(name, claimed);
    }
    Ok(found)
}

/// Corrects the paths of the local-path volumes that were moved with the data directory. Blocks.
pub(crate) fn follow_data_dir(claims: &mut BTreeMap<String, Claimed>, data_dir: &Path) {
    let root = data_dir.join(local_path::DIRECTORY);
    for volume in claims
        .values_mut()
        .filter_map(|claimed| claimed.volume.as_mut())
    {
        let volume = Arc::make_mut(volume);
        if annotation(&volume.metadata, PROVISIONED_BY) == Some(LOCAL_PATH)
            && annotation(&volume.metadata, NODE_PATH).is_none()
            && let Some(local) = volume.spec.as_mut().and_then(|spec| spec.local.as_mut())
            && !Path::new(&local.path).starts_with(&root)
        {
            let path = Path::new(&local.path);
            if let Some(moved) = local_path::moved::find(&root, path) {
                local.path = moved.to_string_lossy().into_owned();
            } else if let Some(copy) = local_path::moved::stale_copy(&root, path) {
                tracing::warn!(
                    "pods write to {}, so its copy {} is stale: stop them and move it there before you delete the old data directory",
                    path.display(),
                    copy.display()
                );
            }
        }
    }
}

/// Fails if a volume belongs to other nodes. A pod with `spec.nodeName` bypasses the scheduler, and the same path on this machine
/// holds somebody else's data.
pub(crate) async fn check_node_affinity(
    api: &Api,
    node: &str,
    claims: &BTreeMap<String, Claimed>,
) -> Result<(), String> {
    let volumes = claims.values().filter_map(|it| it.volume.as_deref());
    let pinned: Vec<_> = volumes.filter(|it| !terms(it).is_empty()).collect();
    if pinned.is_empty() {
        return Ok(());
    }
    let nodes = caravel_client::Api::<Node>::all(api.client());
    let own = api.request(nodes.get(node)).await;
    let own = own.map_err(|error| format!("read Node {node:?}: {}", told(&error)))?;
    match pinned.into_iter().find(|volume| !allows(volume, &own)) {
        Some(volume) => Err(format!(
            "MountVolume.NodeAffinity check failed for volume {:?} : no matching NodeSelectorTerms",
            volume.metadata.name()
        )),
        None => Ok(()),
    }
}

fn terms(volume: &PersistentVolume) -> &[NodeSelectorTerm] {
    let affinity = volume
        .spec
        .as_ref()
        .and_then(|it| it.node_affinity.as_ref());
    let required = affinity.and_then(|it| it.required.as_ref());
    required.map_or(&[], |it| &it.node_selector_terms)
}

fn allows(volume: &PersistentVolume, node: &Node) -> bool {
    let name = node.metadata.name();
    let labels = node.metadata.labels.clone().unwrap_or_default();
    let mut terms = terms(volume).iter().map(NodeTerm::read);
    terms.any(|term| term.matches(name, &labels))
}

fn there<K>(
    kind: &'static str,
    name: &str,
    answer: kube::Result<K>,
) -> Result<Option<K>, FetchError> {
    match answer {
        Ok(object) => Ok(Some(object)),
        Err(error) if code(&error) == Some(404) => Ok(None),
        Err(error) => Err(FetchError {
            kind,
            name: name.to_owned(),
            source: Box::new(error),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_volume_is_mounted_only_on_the_nodes_that_it_names() {
        let node = from_value(json!({"metadata": {"name": "a", "labels": {"zone": "x"}}})).unwrap();
        for (kind, key, value, expected) in [
            ("matchExpressions", "zone", "x", true),
            ("matchExpressions", "zone", "y", false),
            ("matchFields", "metadata.name", "a", true),
            ("matchFields", "metadata.name", "b", false),
        ] {
            let term = json!({kind: [{"key": key, "operator": "In", "values": [value]}]});
            let volume =
                json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
            assert_eq!(
                allows(&from_value(volume).unwrap(), &node),
                expected,
                "{key}={value}"
            );
        }
    }
}
