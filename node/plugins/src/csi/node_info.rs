//! Publishes the registered CSI drivers in the node's CSINode, and in the Node's topology labels
//! and `nodeid` annotation. It follows upstream's `pkg/volume/csi/nodeinfomanager`.
//!
//! `Csi` is the node's CSI volume manager, and `csi.drivers` lists the registered drivers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::csi::Empty;
use caravel_node_state::api::code;
use caravel_supervisor::{Component, busy};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::reflector::{ObjectRef, Store};
use serde_json::json;
use tokio::time::Instant;

use super::client::Driver;
use super::{Csi, attachment, request};
use crate::api_error::ApiError;
use crate::registration::RegistrationError;
use crate::socket::call;

const NODE_IDS_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// After the daemon starts, drivers have this long to register again before they are removed from
/// the CSINode.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// The interval between reconciles, and the timeout of a call to a driver.
const PERIOD: Duration = Duration::from_secs(5);
const MAX_REFRESH_SECONDS: u64 = 24 * 60 * 60;

/// The treatment of the CSINode's entries for drivers that are not registered.
#[derive(Clone, Copy, PartialEq)]
enum Unregistered {
    Keep,
    Remove,
}

/// Publishes a newly registered driver. Fails if its topology contradicts the node's labels.
pub(super) async fn add(csi: &Csi, driver: &Driver) -> Result<(), RegistrationError> {
    let nodes = caravel_client::Api::<Node>::all(csi.api.client());
    let node = csi.api.request(nodes.get(&csi.settings.node_name)).await;
    let node = node.map_err(ApiError::from)?;
    for (key, value) in &driver.topology {
        let labels = node.metadata.labels.as_ref();
        if let Some(other) = labels.and_then(|labels| labels.get(key))
            && other != value
        {
            return Err(RegistrationError::TopologyCollision {
                key: key.clone(),
                reported: value.clone(),
                existing: other.clone(),
            });
        }
    }
    Ok(write(csi, &node, Unregistered::Keep)
        .await
        .map_err(ApiError::from)?)
}

impl Csi {
    /// Returns the supervised task that reconciles the CSINode and the Node's `volumesInUse`. It is
    /// not started while the node runs offline, without an API server. The task is *auxiliary*: its
    /// failure does not affect the node's readiness.
    pub fn node_info_component(&self, nodes: Store<Node>) -> Component {
        Component::restarting("csi-node", (self.clone(), nodes), run).auxiliary()
    }
}

/// Reconciles every `PERIOD`, and whenever a driver registers or deregisters. Unlike `add`, this
/// also removes the entries of drivers that are not registered.
async fn run((csi, nodes): (Csi, Store<Node>)) {
    let mut changes = csi.drivers.subscribe();
    // The Node's UID and the entries of the last successful write. `None` forces a write.
    let mut written = None;
    let mut next_refresh = BTreeMap::new();
    tokio::time::sleep(STARTUP_GRACE).await;
    loop {
        changes.mark_unchanged();
        if let Some(node) = nodes.get(&ObjectRef::new(&csi.settings.node_name)) {
            // The supervisor reports a stall if this guard is held for too long.
            let _stall_guard = busy();
            refresh_limits(&csi, &mut next_refresh).await;
            // Include the Node's UID: if the Node is deleted and registers again, the CSINode's
            // owner reference must be updated.
            let wanted = Some((node.metadata.uid.clone(), entries(&csi)));
            if written != wanted {
                match write(&csi, &node, Unregistered::Remove).await {
                    Ok(()) => written = wanted,
                    Err(error) => tracing::debug!(%error, "CSINode not written"),
                }
            }
            attachment::repair_in_use(&csi, &node).await;
        }
        let drivers_changed = tokio::time::timeout(PERIOD, changes.changed())
            .await
            .is_ok();
        if drivers_changed {
            written = None;
        }
    }
}

/// Refreshes the volume limit of each driver that sets `nodeAllocatableUpdatePeriodSeconds`.
/// The keys of `next_refresh` are driver names.
async fn refresh_limits(csi: &Csi, next_refresh: &mut BTreeMap<String, Instant>) {
    let drivers = csi.drivers.borrow().clone();
    // Keep only the checks that are in the future. A driver without an entry is then due.
    next_refresh.retain(|name, at| {
        *at > Instant::now() && drivers.iter().any(|driver| driver.name == *name)
    });
    for driver in drivers {
        if next_refresh.contains_key(&driver.name) {
            continue;
        }
        let spec = request::driver_spec(csi, &driver.name).await;
        let spec = spec.unwrap_or_default();
        let period = spec.node_allocatable_update_period_seconds;
        // A driver without a period is checked again after a minute, in case it has set one.
        let seconds = match period {
            Some(period) => period.unsigned_abs().min(MAX_REFRESH_SECONDS),
            None => 60,
        };
        next_refresh.insert(
            driver.name.clone(),
            Instant::now() + Duration::from_secs(seconds),
        );
        let mut client = driver.client();
        if period.is_some()
            && let Ok(info) = call(PERIOD, Empty {}, |request| client.node_get_info(request)).await
        {
            *driver.max_volumes.lock() = info.max_volumes;
        }
    }
}

/// Returns the CSINode entries of the registered drivers, by name.
fn entries(csi: &Csi) -> BTreeMap<String, CSINodeDriver> {
    let entry = |driver: &Arc<Driver>| {
        let limit = i32::try_from(*driver.max_volumes.lock()).unwrap_or(i32::MAX);
        let keys = Vec::from_iter(driver.topology.keys().cloned());
        let entry = CSINodeDriver {
            name: driver.name.clone(),
            node_id: driver.node_id.clone(),
            topology_keys: (!keys.is_empty()).then_some(keys),
            allocatable: (limit > 0).then_some(VolumeNodeResources { count: Some(limit) }),
        };
        (driver.name.clone(), entry)
    };
    csi.drivers.borrow().iter().map(entry).collect()
}

/// Writes the CSINode and the Node's labels and annotation.
async fn write(csi: &Csi, node: &Node, unregistered: Unregistered) -> kube::Result<()> {
    let _guard = csi.writing_node_info.lock().await;
    let (api, name) = (&csi.api, &csi.settings.node_name);
    let csi_nodes = caravel_client::Api::<CSINode>::all(api.client());
    let owners = Some(vec![OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: name.clone(),
        uid: node.metadata.uid().to_owned(),
        ..OwnerReference::default()
    }]);
    let mut csi_node = match api.request(csi_nodes.get(name)).await {
        Err(error) if code(&error) == Some(404) => {
            let mut new = CSINode::default();
            new.metadata.name = Some(name.clone());
            new.metadata.owner_references.clone_from(&owners);
            api.request(csi_nodes.create(&PostParams::default(), &new))
                .await?
        }
        found => found?,
    };
    let mut wanted = entries(csi);
    if unregistered == Unregistered::Keep {
        for old in &csi_node.spec.drivers {
            wanted.entry(old.name.clone()).or_insert(old.clone());
        }
    }
    let wanted = Vec::from_iter(wanted.into_values());
    patch_node(csi, node, &wanted).await?;

    // The node ID and the topology keys of an entry are immutable. So a first patch removes the
    // entries in which they have changed, and a second patch adds those again.
    let mut kept = csi_node.spec.drivers.clone();
    kept.retain(|old| !wanted.iter().any(|new| changes_immutable_fields(old, new)));
    for entries_to_write in [kept, wanted] {
        if csi_node.spec.drivers != entries_to_write || csi_node.metadata.owner_references != owners
        {
            csi_node.spec.drivers = entries_to_write;
            csi_node.metadata.owner_references.clone_from(&owners);
            let json = caravel_codec::to_value(&csi_node);
            let (params, patch) = (PatchParams::default(), Patch::Merge(&json));
            csi_node = api.request(csi_nodes.patch(name, &params, &patch)).await?;
        }
    }
    Ok(())
}

fn changes_immutable_fields(old: &CSINodeDriver, new: &CSINodeDriver) -> bool {
    old.name == new.name && (old.node_id != new.node_id || old.topology_keys != new.topology_keys)
}

/// Sets the Node's topology labels, and its annotation with the node IDs of the `wanted` entries.
async fn patch_node(csi: &Csi, node: &Node, wanted: &[CSINodeDriver]) -> kube::Result<()> {
    let (api, name) = (&csi.api, &csi.settings.node_name);
    // The annotation is JSON, such as `{"csi.example.com":"node-1"}`. `None` removes it.
    let ids = BTreeMap::from_iter(wanted.iter().map(|entry| (&entry.name, &entry.node_id)));
    let annotation = (!ids.is_empty()).then(|| json!(ids).to_string());
    let drivers = csi.drivers.borrow().clone();
    let labels = BTreeMap::from_iter(drivers.iter().flat_map(|driver| &driver.topology));
    let had_annotation =
        caravel_api::storage::annotation(&node.metadata, NODE_IDS_ANNOTATION).is_some();
    if annotation.is_some() || had_annotation {
        let json = json!({"metadata": {"labels": labels, "annotations": {NODE_IDS_ANNOTATION: annotation}}});
        let nodes = caravel_client::Api::<Node>::all(api.client());
        let (params, patch) = (PatchParams::default(), Patch::Merge(&json));
        api.request(nodes.patch(name, &params, &patch)).await?;
    }
    Ok(())
}
