//! Acquires and releases a pod's PersistentVolumeClaims and CSI volumes. The claims are fetched
//! from the API server each time that the pod's volumes are set up.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::{LOCAL_PATH, NODE_PATH, PROVISIONED_BY, annotation};
use caravel_node_plugins::{Csi, CsiError, claims};
use caravel_node_state::api::{Api, message};
use caravel_node_state::pods::Pods;
use caravel_pod::placement::NodeTerm;
use caravel_pod::volumes::{restrict, used_with};
use caravel_volumes::{Claimed, FetchedObjects, VolumeError, local_path};
use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm, PersistentVolume, Pod};

use crate::config::NodeConfig;
use exclusive::{ExclusiveClaims, ExclusiveError};

mod exclusive;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimsError {
    #[error(transparent)]
    Read(#[from] claims::ClaimError),
    #[error("read Node {name:?}: {}", message(source))]
    Node {
        name: String,
        source: Box<kube::Error>,
    },
    #[error(
        "MountVolume.NodeAffinity check failed for volume {0:?} : no matching NodeSelectorTerms"
    )]
    NodeAffinity(String),
    #[error("volume {0:?} is being moved or restored")]
    Held(String),
    #[error(transparent)]
    Exclusive(#[from] ExclusiveError),
    #[error(transparent)]
    Csi(#[from] CsiError),
}

#[derive(Clone)]
pub(crate) struct Claims {
    node_name: String,
    api: Api,
    csi: Csi,
    pods: Pods,
    exclusive: Arc<ExclusiveClaims>,
}

impl Claims {
    pub fn new(config: &NodeConfig, api: Api, csi: Csi, pods: Pods) -> Self {
        Self {
            node_name: config.name.clone(),
            api,
            csi,
            pods,
            exclusive: Arc::default(),
        }
    }

    /// Checks that the pod may use its claims on this node, and publishes its CSI volumes. Adds the
    /// claims and the published volumes to `objects`, the inputs for setting up the pod's volumes.
    pub async fn acquire(
        &self,
        pod: &Pod,
        objects: &mut FetchedObjects,
    ) -> Result<(), ClaimsError> {
        objects.claims = claims::of_pod(&self.api, pod).await?;
        check_not_held(&objects.claims)?;
        check_node_affinity(&self.api, &self.node_name, &objects.claims).await?;
        // Reserve the `ReadWriteOncePod` claims, unless another pod on this node has them.
        self.exclusive
            .take(pod, &objects.claims, || self.pods.all())?;
        objects.published = Box::pin(self.csi.publish(pod, objects)).await?;
        Ok(())
    }

    /// Remounts the volumes that `container` needs if one of the pod's *shares* is broken. A share
    /// is a mount of NFS, CephFS or GlusterFS. Without the remount, the container would get the
    /// empty local directory of the mount point.
    pub async fn repair_shares(&self, pod: &Pod, container: &str) -> Result<(), ClaimsError> {
        if Box::pin(self.csi.has_broken_share(pod.metadata.uid())).await {
            let restricted = Box::new(with_volumes_needed_by(pod, container));
            Box::pin(self.acquire(&restricted, &mut FetchedObjects::default())).await?;
        }
        Ok(())
    }

    /// Runs the periodic work for the pod's published CSI volumes. Returns once all of them are
    /// unpublished.
    pub async fn maintain(&self, pod: &Pod) {
        self.csi.maintain(pod).await;
    }

    pub async fn release(&self, pod: &Pod) -> Result<(), CsiError> {
        Box::pin(self.csi.unpublish(pod)).await
    }
}

/// Returns a copy of the pod that declares only the volumes of its init and main containers, and
/// those of `container` if that is an ephemeral container.
fn with_volumes_needed_by(pod: &Pod, container: &str) -> Pod {
    let needed_volumes = used_with(pod, &|ephemeral_name| ephemeral_name == container);
    restrict(pod, needed_volumes)
}

/// Corrects the paths of local-path volumes after the node's data directory was moved. The
/// PersistentVolume objects still have the old path. This function blocks.
pub(crate) fn follow_data_dir(
    claims: &mut BTreeMap<String, Claimed>,
    data_dir: &Path,
    pod_dir: &Path,
) -> Result<(), VolumeError> {
    let root = data_dir.join(local_path::DIRECTORY);
    for volume in claims
        .values_mut()
        .filter_map(|claimed| claimed.volume.as_mut())
    {
        let volume = Arc::make_mut(volume);
        if is_in_data_dir(volume)
            && let Some(local) = volume.spec.as_mut().and_then(|spec| spec.local.as_mut())
            && !Path::new(&local.path).starts_with(&root)
        {
            let name = volume.metadata.name();
            let located = local_path::moved::locate(&root, Path::new(&local.path), pod_dir, name);
            let located = located.map_err(|cause| cause.of(name))?;
            local.path = located.to_string_lossy().into_owned();
        }
    }
    Ok(())
}

/// Whether this is a local-path volume that was created in the node's data directory. One with the
/// annotation `NODE_PATH` is in a custom directory instead.
fn is_in_data_dir(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(LOCAL_PATH)
        && annotation(&volume.metadata, NODE_PATH).is_none()
}

/// Fails if a volume is held back from pods because it is being moved or restored.
fn check_not_held(claims: &BTreeMap<String, Claimed>) -> Result<(), ClaimsError> {
    let mut volumes = claims.values().filter_map(|claim| claim.volume.as_deref());
    match volumes.find(|volume| caravel_backup::operation::is_held(volume)) {
        Some(volume) => Err(ClaimsError::Held(volume.metadata.name().to_owned())),
        None => Ok(()),
    }
}

/// Fails if a volume's node affinity excludes this node. A pod with `spec.nodeName` bypasses the
/// scheduler's check, and on the wrong machine the volume's path could hold somebody else's data.
async fn check_node_affinity(
    api: &Api,
    node_name: &str,
    claims: &BTreeMap<String, Claimed>,
) -> Result<(), ClaimsError> {
    let volumes = claims
        .values()
        .filter_map(|claimed| claimed.volume.as_deref());
    let pinned: Vec<_> = volumes.filter(|volume| !terms(volume).is_empty()).collect();
    if pinned.is_empty() {
        return Ok(());
    }
    let nodes = caravel_client::Api::<Node>::all(api.client());
    let fetched = api.request(nodes.get(node_name)).await;
    let node = fetched.map_err(|error| ClaimsError::Node {
        name: node_name.to_owned(),
        source: Box::new(error),
    })?;
    match pinned.into_iter().find(|volume| !allows(volume, &node)) {
        Some(volume) => Err(ClaimsError::NodeAffinity(volume.metadata.name().to_owned())),
        None => Ok(()),
    }
}

fn terms(volume: &PersistentVolume) -> &[NodeSelectorTerm] {
    let affinity = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.map_or(&[], |selector| &selector.node_selector_terms)
}

fn allows(volume: &PersistentVolume, node: &Node) -> bool {
    let name = node.metadata.name();
    let labels = node.metadata.labels.clone().unwrap_or_default();
    let mut terms = terms(volume).iter().map(NodeTerm::read);
    terms.any(|term| term.matches(name, &labels))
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
