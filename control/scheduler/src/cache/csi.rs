//! CSI limits for scheduling: how many volumes a node can attach, and where there is storage
//! capacity for a new volume.
//!
//! Follows `plugins/nodevolumelimits/csi.go` and `hasEnoughCapacity` of `plugins/volumebinding`.
//!
//! [`Limits`] counts a node's volumes by resolving each PVC to a driver and a handle:
//!
//! ```text
//! bound PVC    -> PersistentVolume -> its driver and volume handle
//! unbound PVC  -> StorageClass     -> its provisioner, and the PVC's name as the handle
//! ```
//!
//! These lookups read [`View`]s, which are maps that the store keeps up to date. Most of them hold
//! a [`Summary`] of each object, with only the fields that are needed here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::selector::Selector;
use caravel_api::storage::claim_class;
use caravel_api::{ObjectName, Quantity};
use caravel_controllers::cluster::decoded;
use caravel_controllers::engine::writes::action::name_of;
use caravel_controllers::query::summary::{Summaries, Summary};
use caravel_controllers::storage::binding;
use caravel_store::{Entry, Index, Snapshot, Undecodable, View};
use imbl::OrdMap;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};

static NODES_BY_LIMITED_DRIVER: Index<CSINode> = Index::new(|node| {
    let limits = NodeLimits::of(node).into_iter();
    limits.flat_map(|limits| limits.0.into_keys()).collect()
});

static CAPACITIES_BY_CLASS: Index<CSIStorageCapacity> =
    Index::new(|capacity| vec![capacity.storage_class_name.clone()]);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Volume {
    driver: String,
    /// The CSI volume handle, or the claim's name if the volume is not provisioned yet.
    handle: String,
}

impl Summary for Volume {
    type Kind = PersistentVolume;

    fn of(volume: &PersistentVolume) -> Option<Self> {
        let source = volume.spec.as_ref()?.csi.as_ref()?;
        Some(Volume {
            driver: source.driver.clone(),
            handle: source.volume_handle.clone(),
        })
    }
}

/// The most volumes that a node can attach, by CSI driver.
#[derive(Debug, PartialEq)]
struct NodeLimits(BTreeMap<String, usize>);

impl Summary for NodeLimits {
    type Kind = CSINode;

    fn of(node: &CSINode) -> Option<Self> {
        let limits = node.spec.drivers.iter().filter_map(|driver| {
            let count = driver.allocatable.as_ref()?.count?;
            Some((driver.name.clone(), usize::try_from(count).unwrap_or(0)))
        });
        Some(NodeLimits(limits.collect()))
    }
}

/// Where a PVC gets its volume from: the PersistentVolume that it names, or else its StorageClass.
#[derive(Debug, PartialEq)]
enum ClaimSource {
    Volume(ObjectName),
    Class(ObjectName),
}

impl Summary for ClaimSource {
    type Kind = PersistentVolumeClaim;

    fn of(claim: &PersistentVolumeClaim) -> Option<Self> {
        Some(match binding::volume_of(claim) {
            Some(volume) => Self::Volume(ObjectName::cluster(volume)),
            None => Self::Class(ObjectName::cluster(claim_class(claim))),
        })
    }
}

#[derive(Debug, PartialEq)]
struct Provisioner(String);

impl Summary for Provisioner {
    type Kind = StorageClass;

    fn of(class: &StorageClass) -> Option<Self> {
        Some(Provisioner(class.provisioner.clone()))
    }
}

/// The PersistentVolume of each VolumeAttachment, by node name and attachment name. A volume counts
/// towards the node's limit until it is detached, even if no pod uses it.
#[derive(Clone, Debug, Default, PartialEq)]
struct Attached(OrdMap<(String, String), ObjectName>);

impl Attached {
    fn key(attachment: &Entry) -> (String, String) {
        let meta = &attachment.meta;
        (meta.node.clone().unwrap_or_default(), meta.name.clone())
    }

    fn on<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a ObjectName> {
        let from_node = self.0.range((node.to_owned(), String::new())..);
        from_node.map_while(move |((on, _), volume)| (on == node).then_some(volume))
    }
}

impl View for Attached {
    type Kind = VolumeAttachment;

    fn add(&mut self, entry: &Arc<Entry>) {
        if let Ok(attachment) = entry.decode::<VolumeAttachment>()
            && let Some(volume) = &attachment.spec.source.persistent_volume_name
        {
            self.0.insert(Self::key(entry), ObjectName::cluster(volume));
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.0.remove(&Self::key(entry));
    }
}

/// The data that is needed to check one pod against the nodes' attach limits. The maps are shared
/// with the store, not copied. Only the entries of the nodes that are checked are read.
#[derive(Clone, Debug, PartialEq)]
pub struct Limits {
    /// The pod's volumes whose driver has a limit on some node.
    pod_volumes: BTreeSet<Volume>,
    nodes: Arc<Summaries<NodeLimits>>,
    claims: Arc<Summaries<ClaimSource>>,
    volumes: Arc<Summaries<Volume>>,
    classes: Arc<Summaries<Provisioner>>,
    attached: Arc<Attached>,
}

impl Limits {
    /// Returns `None` if none of the pod's CSI drivers has a limit on any node.
    pub fn read(claims: &[ObjectName], snapshot: &Snapshot) -> Option<Self> {
        // The range covers every driver name.
        let any_limit = || {
            snapshot
                .lookup_range(&NODES_BY_LIMITED_DRIVER, "".."~")
                .next()
        };
        if claims.is_empty() || any_limit().is_none() {
            return None;
        }
        let mut limits = Limits {
            pod_volumes: BTreeSet::new(),
            nodes: snapshot.view(),
            claims: snapshot.view(),
            volumes: snapshot.view(),
            classes: snapshot.view(),
            attached: snapshot.view(),
        };
        let is_limited = |volume: &Volume| {
            let mut nodes = snapshot.lookup(&NODES_BY_LIMITED_DRIVER, None, &volume.driver);
            nodes.next().is_some()
        };
        let volumes = claims.iter().filter_map(|claim| limits.volume_of(claim));
        limits.pod_volumes = volumes.filter(is_limited).collect();
        (!limits.pod_volumes.is_empty()).then_some(limits)
    }

    fn volume_of(&self, claim: &ObjectName) -> Option<Volume> {
        match self.claims.get(claim)? {
            ClaimSource::Volume(name) => self.volumes.get(name).cloned(),
            ClaimSource::Class(name) => Some(Volume {
                driver: self.classes.get(name)?.0.clone(),
                handle: claim.to_string(),
            }),
        }
    }

    /// Whether the node can attach the pod's volumes. `claims` are the PVCs of the pods that are
    /// already on the node.
    pub fn allow(&self, node: &str, claims: impl Iterator<Item = ObjectName>) -> bool {
        let Some(limits) = self.nodes.get(&ObjectName::cluster(node)) else {
            return true;
        };
        let mut used = BTreeSet::from_iter(claims.filter_map(|claim| self.volume_of(&claim)));
        used.extend(
            self.attached
                .on(node)
                .filter_map(|name| self.volumes.get(name).cloned()),
        );
        limits.0.iter().all(|(driver, limit)| {
            let is_of_driver = |volume: &&Volume| volume.driver == *driver;
            // A pod that needs no further attachment fits even if the node is over its limit.
            let new = self
                .pod_volumes
                .difference(&used)
                .filter(is_of_driver)
                .count();
            new == 0 || new + used.iter().filter(is_of_driver).count() <= *limit
        })
    }
}

/// Returns selectors for the nodes with enough CSIStorageCapacity for the claim, or `None` if the
/// claim's driver does not publish capacity.
pub fn nodes_with_capacity(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    snapshot: &Snapshot,
) -> Result<Option<Vec<Selector>>, Undecodable> {
    let driver = snapshot.get::<CSIDriver>(&ObjectName::cluster(&class.provisioner))?;
    if driver.is_none_or(|driver| driver.spec.storage_capacity != Some(true)) {
        return Ok(None);
    }
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let size = resources.and_then(|resources| resources.requests.as_ref()?.get("storage"));
    let size = size.and_then(|size| Quantity::try_from(size).ok());
    let mut selectors = Vec::new();
    let of_class = snapshot.lookup(&CAPACITIES_BY_CLASS, None, &name_of(class).name);
    for capacity in decoded::<CSIStorageCapacity, _>(of_class) {
        let max_size = capacity
            .maximum_volume_size
            .as_ref()
            .or(capacity.capacity.as_ref());
        let max_size = max_size.and_then(|max_size| Quantity::try_from(max_size).ok());
        let fits =
            max_size.is_some_and(|max_size| size.as_ref().is_none_or(|size| max_size >= *size));
        if fits {
            selectors.extend(Selector::from_label_selector(capacity.node_topology.as_ref()).ok());
        }
    }
    Ok(Some(selectors))
}
