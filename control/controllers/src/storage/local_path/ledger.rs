//! The room for local-path volumes on each node: what nodes report, less the sizes of the volumes that are or will be there.
//!
//! Used by the scheduler and the provisioner. Directories on one file system share its space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::storage::{
    Disk, Disks, FREE_SPACE, LOCAL_PATH, NODE_PATH, SELECTED_NODE, annotation, claim_bytes,
    claim_class, local_path_parameters, volume_bytes,
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::storage::binding;

/// The node that has the directory.
pub const ON_NODE: &str = "local.path.provisioner/selected-node";

/// Space for one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Empty for the node's default directory.
    pub node_path: String,
    pub bytes: u64,
    /// Whether it may be created where it does not fit.
    pub overcommit: bool,
}

impl Request {
    /// `None` unless the class is a valid one of the built-in provisioner.
    pub fn of(claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<Request> {
        let parameters = local_path_parameters(class).ok();
        let parameters = parameters.filter(|_| class.provisioner == LOCAL_PATH)?;
        Some(Request {
            node_path: parameters.node_path,
            bytes: claim_bytes(claim),
            overcommit: parameters.overcommit,
        })
    }
}

/// How well requests fit on a node, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fit {
    Fits,
    /// The node has not reported this directory: it is new, or the node runs an older release.
    Unknown,
    /// Less is free on the disk.
    NotFree,
    /// The sizes of the volumes would add up to more than the disk.
    Overcommitted,
    NoDirectory,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ledger {
    disks: BTreeMap<String, Disks>,
    /// By node and device.
    committed: BTreeMap<String, BTreeMap<u64, u64>>,
}

impl Ledger {
    pub fn new(nodes: &[Arc<Node>], volumes: &[Arc<PersistentVolume>]) -> Ledger {
        let reported = |node: &Arc<Node>| {
            let disks = serde_json::from_str(annotation(&node.metadata, FREE_SPACE)?).ok()?;
            Some((node.metadata.name.clone()?, disks))
        };
        let mut ledger = Ledger {
            disks: nodes.iter().filter_map(reported).collect(),
            committed: BTreeMap::new(),
        };
        for volume in volumes {
            if let Some(node) = annotation(&volume.metadata, ON_NODE) {
                let path = annotation(&volume.metadata, NODE_PATH).unwrap_or_default();
                ledger.commit(node, path, volume_bytes(volume));
            }
        }
        ledger
    }

    /// Also counts the claims that have a node but no volume yet.
    pub fn add_pending<'a>(
        &mut self,
        claims: impl Iterator<Item = &'a Arc<PersistentVolumeClaim>>,
        classes: &[Arc<StorageClass>],
        volumes: &[Arc<PersistentVolume>],
    ) {
        let owners = volumes.iter().filter_map(|volume| {
            let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
            owner.uid.as_deref()
        });
        let provisioned = BTreeSet::from_iter(owners);
        for claim in claims.filter(|claim| binding::volume_of(claim).is_none()) {
            let is_own = |class: &&Arc<StorageClass>| {
                class.metadata.name.as_deref() == Some(claim_class(claim))
            };
            if let Some(node) = annotation(&claim.metadata, SELECTED_NODE)
                && !provisioned.contains(claim.metadata.uid.as_deref().unwrap_or_default())
                && let Some(class) = classes.iter().find(is_own)
                && let Some(request) = Request::of(claim, class)
            {
                self.commit(node, &request.node_path, request.bytes);
            }
        }
    }

    fn commit(&mut self, node: &str, path: &str, bytes: u64) {
        if let Ok(disk) = self.disk(node, path) {
            let devices = self.committed.entry(node.to_owned()).or_default();
            let sum = devices.entry(disk.device).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }

    fn disk(&self, node: &str, path: &str) -> Result<Disk, Fit> {
        let reported = self.disks.get(node).and_then(|disks| disks.get(path));
        reported.ok_or(Fit::Unknown)?.ok_or(Fit::NoDirectory)
    }

    /// How each of the requests fits if all are placed on the node.
    pub fn fits(&self, node: &str, requests: &[&Request]) -> Vec<Fit> {
        let disk = |request: &Request| self.disk(node, &request.node_path);
        let fit = |request: &&Request| {
            let own = match disk(request) {
                Ok(own) => own,
                Err(fit) => return fit,
            };
            let beside = requests.iter();
            let beside = beside.filter(|other| disk(other).is_ok_and(|it| it.device == own.device));
            let wanted = beside.fold(0u64, |sum, other| sum.saturating_add(other.bytes));
            let committed = self.committed.get(node).and_then(|it| it.get(&own.device));
            if wanted.saturating_add(committed.copied().unwrap_or(0)) > own.capacity {
                Fit::Overcommitted
            } else if wanted > own.available {
                Fit::NotFree
            } else {
                Fit::Fits
            }
        };
        requests.iter().map(fit).collect()
    }

    pub fn fit(&self, node: &str, request: &Request) -> Fit {
        self.fits(node, &[request])[0]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn directories_of_one_file_system_share_its_space() {
        let disk =
            |device, available| json!({"device": device, "capacity": 100, "available": available});
        let disks =
            json!({"": disk(1, 90), "/same": disk(1, 90), "/used": disk(2, 10), "/none": null});
        let node =
            json!({"metadata": {"name": "n", "annotations": {FREE_SPACE: disks.to_string()}}});
        let volume = json!({"metadata": {"annotations": {ON_NODE: "n"}}, "spec": {"capacity": {"storage": "60"}}});
        let ledger = Ledger::new(
            &[Arc::new(from_value(node).unwrap())],
            &[Arc::new(from_value(volume).unwrap())],
        );
        for (requests, expected) in [
            (vec![("", 40)], Fit::Fits),
            (vec![("/same", 41)], Fit::Overcommitted),
            (vec![("", 30), ("/same", 30)], Fit::Overcommitted),
            (vec![("", 40), ("/used", 10)], Fit::Fits),
            (vec![("", u64::MAX), ("", u64::MAX)], Fit::Overcommitted),
            (vec![("/used", 11)], Fit::NotFree),
            (vec![("/none", 1)], Fit::NoDirectory),
            (vec![("/new", 1)], Fit::Unknown),
        ] {
            let requests = Vec::from_iter(requests.iter().map(|&(path, bytes)| Request {
                node_path: path.into(),
                bytes,
                overcommit: true,
            }));
            let fits = ledger.fits("n", &Vec::from_iter(&requests));
            assert_eq!(fits.into_iter().max(), Some(expected), "{requests:?}");
        }
    }
}
