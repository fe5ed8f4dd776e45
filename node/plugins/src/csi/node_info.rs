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

/// Publishes a newly registered driver. Fails if its topology contradicts the node's labels.
pub(super) async fn add(csi: &Csi, driver: &Driver) -> Result<(), RegistrationError> {
    let nodes = caravel_client::Api::<Node>::all(csi.api.client());
    let node = csi.api.request(nodes.get(&csi.settings.node_name)).await;
    let node = node.map_err(ApiError::from)?;
    for (key, value) in &driver.topology {
        let labels = node.metadata.labels.as_ref();
        if let Some(other) = labels
            .and_then(|labels| labels.get(key))
            .filter(|label| *label != value)
        {
            return Err(RegistrationError::TopologyCollision {
                key: key.clone(),
                reported: value.clone(),
                existing: other.clone(),
            });
        }
    }
    Ok(write(csi, &node, true).await.map_err(ApiError::from)?)
}

impl Csi {
    /// Returns the supervised task that reconciles the CSINode and the Node's `volumesInUse`. It is
    /// not started while the node runs offline, without an API server. The task is *auxiliary*: its
    /// failure does not affect the node's readiness.
    pub fn node_info_component(&self, nodes: Store<Node>) -> Component {
        Component::restarting("csi-node", (self.clone(), nodes), run).auxiliary()
    }
}

async fn run((csi, nodes): (Csi, Store<Node>)) {
    let mut changes = csi.drivers.subscribe();
    let (mut written, mut next_refresh) = (None, BTreeMap::new());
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
                match write(&csi, &node, false).await {
                    Ok(()) => written = wanted,
                    Err(error) => tracing::debug!(%error, "CSINode not written"),
                }
            }
            attachment::repair_in_use(&csi, &node).await;
        }
        if tokio::time::timeout(PERIOD, changes.changed())
            .await
            .is_ok()
        {
            written = None;
        }
    }
}

/// Refreshes the volume limit of each driver that sets `nodeAllocatableUpdatePeriodSeconds`. `due`
/// has the time of the next check, by driver name.
async fn refresh_limits(csi: &Csi, due: &mut BTreeMap<String, Instant>) {
    let drivers = csi.drivers.borrow().clone();
    due.retain(|name, at| {
        *at > Instant::now() && drivers.iter().any(|driver| driver.name == *name)
    });
    for driver in drivers {
        if due.contains_key(&driver.name) {
            continue;
        }
        let spec = request::driver_spec(csi, &driver.name).await;
        let spec = spec.unwrap_or_default();
        let period = spec.node_allocatable_update_period_seconds;
        // A driver without a period is checked again after a minute, in case it has set one.
        let seconds = period.map_or(60, |period| period.unsigned_abs().min(86_400));
        due.insert(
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
        let entry = CSINodeDriver {
            name: driver.name.clone(),
            node_id: driver.node_id.clone(),
            topology_keys: Some(Vec::from_iter(driver.topology.keys().cloned()))
                .filter(|keys| !keys.is_empty()),
            allocatable: (limit > 0).then_some(VolumeNodeResources { count: Some(limit) }),
        };
        (driver.name.clone(), entry)
    };
    csi.drivers.borrow().iter().map(entry).collect()
}

/// Writes the CSINode and the Node's labels and annotation. With `keeps_unregistered`, it keeps the
/// entries of drivers that are not registered.
async fn write(csi: &Csi, node: &Node, keeps_unregistered: bool) -> kube::Result<()> {
    let _guard = csi.writing_node_info.lock().await;
    let (api, name, params) = (&csi.api, &csi.settings.node_name, PostParams::default());
    let objects = caravel_client::Api::<CSINode>::all(api.client());
    let owners = Some(vec![OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: name.clone(),
        uid: node.metadata.uid().to_owned(),
        ..OwnerReference::default()
    }]);
    let mut object = match api.request(objects.get(name)).await {
        Err(error) if code(&error) == Some(404) => {
            let mut new = CSINode::default();
            new.metadata.name = Some(name.clone());
            new.metadata.owner_references.clone_from(&owners);
            api.request(objects.create(&params, &new)).await?
        }
        found => found?,
    };
    let mut wanted = entries(csi);
    for old in object.spec.drivers.iter().filter(|_| keeps_unregistered) {
        wanted.entry(old.name.clone()).or_insert(old.clone());
    }
    let wanted = Vec::from_iter(wanted.into_values());

    let ids = BTreeMap::from_iter(wanted.iter().map(|driver| (&driver.name, &driver.node_id)));
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    let drivers = csi.drivers.borrow().clone();
    let labels = BTreeMap::from_iter(drivers.iter().flat_map(|driver| &driver.topology));
    if ids.is_some()
        || caravel_api::storage::annotation(&node.metadata, NODE_IDS_ANNOTATION).is_some()
    {
        let patch =
            json!({"metadata": {"labels": labels, "annotations": {NODE_IDS_ANNOTATION: ids}}});
        let nodes = caravel_client::Api::<Node>::all(api.client());
        (api.request(nodes.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))).await?;
    }

    // The node ID and the topology keys of a CSINode entry are immutable. So a first patch removes
    // the entries that have changed, and a second patch adds them again.
    let is_same = |old: &CSINodeDriver, new: &CSINodeDriver| {
        old.node_id == new.node_id && old.topology_keys == new.topology_keys
    };
    let mut kept = object.spec.drivers.clone();
    kept.retain(|old| {
        wanted
            .iter()
            .all(|new| new.name != old.name || is_same(old, new))
    });
    for drivers in [kept, wanted] {
        if object.spec.drivers != drivers || object.metadata.owner_references != owners {
            object.spec.drivers = drivers;
            object.metadata.owner_references.clone_from(&owners);
            let patch = caravel_codec::to_value(&object);
            let (params, patch) = (PatchParams::default(), Patch::Merge(&patch));
            object = api.request(objects.patch(name, &params, &patch)).await?;
        }
    }
    Ok(())
}
