//! What CSI drivers publish for the scheduler: how many volumes a node can attach, and where there is room for a new one.
//!
//! Follows `plugins/nodevolumelimits/csi.go` and `hasEnoughCapacity` of `plugins/volumebinding`.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::selector::Selector;
use caravel_api::storage::claim_class;
use caravel_api::{ObjectName, Quantity};
use caravel_controllers::action::name_of;
use caravel_controllers::storage::binding;
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};

use crate::lookup::Lookup;

/// A driver, and a volume's handle or, before it has one, its claim.
type Volume = (String, String);

/// Empty for a pod whose drivers have no limit on any node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Limits {
    own: BTreeSet<Volume>,
    /// By node and driver.
    most: BTreeMap<String, BTreeMap<String, usize>>,
    of_claims: BTreeMap<ObjectName, Volume>,
    /// By node. These count until they are detached, also without a pod.
    attached: BTreeMap<String, Vec<Volume>>,
}

impl Limits {
    pub fn read(
        claims: &[impl AsRef<PersistentVolumeClaim>],
        cluster: &impl Lookup,
    ) -> Result<Self, Undecodable> {
        let mut it = Self::default();
        for claim in claims {
            it.own.extend(of_claim(claim.as_ref(), cluster)?);
        }
        if it.own.is_empty() {
            return Ok(it);
        }
        for node in cluster.all::<CSINode>(None) {
            let node = node?;
            for driver in &node.spec.drivers {
                let count = driver.allocatable.as_ref().and_then(|it| it.count);
                if let Some(count) = count.filter(|_| it.own.iter().any(|it| it.0 == driver.name)) {
                    let limits = it.most.entry(name_of(&*node).name).or_default();
                    limits.insert(driver.name.clone(), usize::try_from(count).unwrap_or(0));
                }
            }
        }
        if it.most.is_empty() {
            return Ok(Self::default());
        }
        for claim in cluster.all::<PersistentVolumeClaim>(None) {
            let claim = claim?;
            (it.of_claims).extend(of_claim(&claim, cluster)?.map(|it| (name_of(&*claim), it)));
        }
        for attachment in cluster.all::<VolumeAttachment>(None) {
            let spec = &attachment?.spec;
            let name = spec.source.persistent_volume_name.as_deref();
            let volumes = it.attached.entry(spec.node_name.clone()).or_default();
            volumes.extend(of_volume(name.unwrap_or_default(), cluster)?);
        }
        Ok(it)
    }

    pub fn is_empty(&self) -> bool {
        self.most.is_empty()
    }

    /// `claims` are those of the pods on the node.
    pub fn allow(&self, node: &str, claims: impl Iterator<Item = ObjectName>) -> bool {
        let Some(most) = self.most.get(node) else {
            return true;
        };
        let mut used = BTreeSet::from_iter(claims.filter_map(|it| self.of_claims.get(&it)));
        used.extend(self.attached.get(node).into_iter().flatten());
        most.iter().all(|(driver, most)| {
            let new = self.own.iter().filter(|it| !used.contains(it));
            let new = new.filter(|it| it.0 == *driver).count();
            new == 0 || new + used.iter().filter(|it| it.0 == *driver).count() <= *most
        })
    }
}

fn of_volume(name: &str, cluster: &impl Lookup) -> Result<Option<Volume>, Undecodable> {
    let volume = cluster.get::<PersistentVolume>(&ObjectName::cluster(name))?;
    let source = volume
        .as_ref()
        .and_then(|it| it.spec.as_ref()?.csi.as_ref());
    Ok(source.map(|it| (it.driver.clone(), it.volume_handle.clone())))
}

fn of_claim(
    claim: &PersistentVolumeClaim,
    cluster: &impl Lookup,
) -> Result<Option<Volume>, Undecodable> {
    if let Some(name) = binding::volume_of(claim) {
        return of_volume(name, cluster);
    }
    let class = cluster.get::<StorageClass>(&ObjectName::cluster(claim_class(claim)))?;
    Ok(class.map(|it| (it.provisioner.clone(), name_of(claim).to_string())))
}

/// The nodes that have room for the claim's volume. `None` if its driver does not publish that.
pub fn room(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    cluster: &impl Lookup,
) -> Result<Option<Vec<Selector>>, Undecodable> {
    let driver = cluster.get::<CSIDriver>(&ObjectName::cluster(&class.provisioner))?;
    if driver.is_none_or(|it| it.spec.storage_capacity != Some(true)) {
        return Ok(None);
    }
    let requests = claim.spec.as_ref().and_then(|it| it.resources.as_ref());
    let size = requests.and_then(|it| it.requests.as_ref()?.get("storage"));
    let size = size.and_then(|it| Quantity::try_from(it).ok());
    let mut places = Vec::new();
    for it in cluster.all::<CSIStorageCapacity>(None) {
        let it = it?;
        let most = it.maximum_volume_size.as_ref().or(it.capacity.as_ref());
        let most = most.and_then(|it| Quantity::try_from(it).ok());
        if it.storage_class_name == claim_class(claim) && most.is_some() && most >= size {
            places.extend(Selector::from_label_selector(it.node_topology.as_ref()).ok());
        }
    }
    Ok(Some(places))
}
