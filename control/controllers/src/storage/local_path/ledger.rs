//! The capacity for local-path volumes on each node: the disk space that the node reports, minus
//! the sizes of its existing and pending volumes.
//!
//! Used by the scheduler and the provisioner. Directories on one file system share its space.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_api::storage::{
    Disk, Disks, FREE_SPACE, LOCAL_PATH, NODE_PATH, SELECTED_NODE, annotation, claim_bytes,
    claim_class, local_path_parameters, volume_bytes,
};
use caravel_store::{Entry, Index, View};
use imbl::OrdMap;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use super::support;
use crate::cluster::{Cluster, decoded};
use crate::engine::writes::action::name_of;
use crate::query::summary::{Summaries, Summary};
use crate::storage::{binding, indexes};

/// The annotation on a volume that names the node on which the volume's directory is.
pub const ON_NODE: &str = "local.path.provisioner/selected-node";

/// A request for the space of one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The parent directory on the node, from the class's `nodePath`. It is empty for the default
    /// directory.
    pub node_path: String,
    pub bytes: u64,
    /// Whether the volume may be created on a node where it does not fit.
    pub overcommit: bool,
}

impl Request {
    /// Returns `None` unless the class has the built-in provisioner and valid parameters.
    pub fn of(claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<Request> {
        if class.provisioner != LOCAL_PATH {
            return None;
        }
        let parameters = local_path_parameters(class).ok()?;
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
    /// The node has not reported this directory, because the directory is new or the node runs an
    /// older release.
    Unknown,
    /// The disk has less free space than is requested.
    NotFree,
    /// The sizes of the volumes would add up to more than the disk.
    Overcommitted,
    /// The node reports that it has no such writable directory.
    NoDirectory,
}

/// The file system of each of a node's volume directories, from an annotation that the node writes.
/// The store caches this `Summary` for each Node.
#[derive(Debug, PartialEq)]
struct ReportedDisks(Disks);

impl Summary for ReportedDisks {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        serde_json::from_str(annotation(&node.metadata, FREE_SPACE)?)
            .ok()
            .map(Self)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Usage {
    volumes: i64,
    bytes: i128,
}

/// The number and total size of the local-path volumes, by node and parent directory. It implements
/// `View`, so the store keeps it up to date.
#[derive(Clone, Debug, Default, PartialEq)]
struct VolumeTotals(OrdMap<String, BTreeMap<String, Usage>>);

const ADD: i64 = 1;
const REMOVE: i64 = -1;

impl VolumeTotals {
    /// Adds a volume to the totals or removes it. `sign` is [`ADD`] or [`REMOVE`].
    fn count(&mut self, node: &str, path: &str, bytes: u64, sign: i64) {
        let mut paths = self.0.remove(node).unwrap_or_default();
        let mut usage = paths.remove(path).unwrap_or_default();
        usage.volumes += sign;
        usage.bytes += i128::from(bytes) * i128::from(sign);
        if usage.volumes != 0 {
            paths.insert(path.to_owned(), usage);
        }
        if !paths.is_empty() {
            self.0.insert(node.to_owned(), paths);
        }
    }

    fn count_volume(&mut self, entry: &Arc<Entry>, sign: i64) {
        if let Ok(volume) = entry.decode::<PersistentVolume>()
            && let Some(node) = annotation(&volume.metadata, ON_NODE)
        {
            let path = annotation(&volume.metadata, NODE_PATH).unwrap_or_default();
            self.count(node, path, volume_bytes(&volume), sign);
        }
    }

    fn on(&self, node: &str) -> impl Iterator<Item = (&String, &Usage)> + use<'_> {
        self.0.get(node).into_iter().flatten()
    }
}

impl View for VolumeTotals {
    type Kind = PersistentVolume;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.count_volume(entry, ADD);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.count_volume(entry, REMOVE);
    }
}

/// The claims that have a selected node but no volume yet, by class. Claims that the provisioner
/// refuses are excluded. They never get a volume, so a tenant could otherwise reserve any amount of
/// space with them.
static PENDING: Index<PersistentVolumeClaim> = Index::new(|claim| {
    let is_pending = binding::volume_of(claim).is_none()
        && annotation(&claim.metadata, SELECTED_NODE).is_some()
        && support::refusal(claim).is_none();
    Vec::from_iter(is_pending.then(|| claim_class(claim).to_owned()))
});

/// The disks of all nodes, with the sizes of their existing and pending volumes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ledger {
    disks: Arc<Summaries<ReportedDisks>>,
    provisioned: Arc<VolumeTotals>,
    pending: VolumeTotals,
}

impl Ledger {
    /// Reads the disks and volumes of all nodes. A pending claim is included if `is_counted` holds for it.
    pub fn read(cluster: &Cluster, is_counted: impl Fn(&PersistentVolumeClaim) -> bool) -> Ledger {
        let mut pending = VolumeTotals::default();
        let classes = cluster.list_small_kind::<StorageClass>(None);
        for class in classes.filter(|class| class.provisioner == LOCAL_PATH) {
            let claims = cluster.lookup(&PENDING, None, &name_of(&*class).name);
            for claim in decoded::<PersistentVolumeClaim, _>(claims) {
                if is_counted(&claim)
                    && !has_volume(cluster, &claim)
                    && let Some(node) = annotation(&claim.metadata, SELECTED_NODE)
                    && let Some(request) = Request::of(&claim, &class)
                {
                    pending.count(node, &request.node_path, request.bytes, ADD);
                }
            }
        }
        Ledger {
            disks: cluster.view(),
            provisioned: cluster.view(),
            pending,
        }
    }

    pub(super) fn volumes_on(&self, node: &str) -> i64 {
        self.provisioned
            .on(node)
            .map(|(_, usage)| usage.volumes)
            .sum()
    }

    /// The bytes of the volumes that are or will be on one file system.
    fn committed(&self, node: &str, device: u64) -> u64 {
        let paths = self.provisioned.on(node).chain(self.pending.on(node));
        let on_device = paths.filter(|(path, _)| {
            self.disk(node, path)
                .is_ok_and(|disk| disk.device == device)
        });
        let bytes: i128 = on_device.map(|(_, usage)| usage.bytes).sum();
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// The file system of a directory. The error is the `Fit` of any request for that directory.
    fn disk(&self, node: &str, path: &str) -> Result<Disk, Fit> {
        let disks = self.disks.get(&ObjectName::cluster(node));
        let reported = disks.and_then(|disks| disks.0.get(path));
        match reported {
            Some(Some(disk)) => Ok(*disk),
            Some(None) => Err(Fit::NoDirectory),
            None => Err(Fit::Unknown),
        }
    }

    /// How each of the requests fits if all are placed on the node.
    pub fn fits(&self, node: &str, requests: &[&Request]) -> Vec<Fit> {
        let disk = |request: &Request| self.disk(node, &request.node_path);
        let fit = |request: &&Request| {
            let own = match disk(request) {
                Ok(own) => own,
                Err(fit) => return fit,
            };
            let on_same_disk = requests.iter();
            let on_same_disk = on_same_disk.filter(|other| {
                disk(other).is_ok_and(|other_disk| other_disk.device == own.device)
            });
            let wanted = on_same_disk.fold(0u64, |sum, other| sum.saturating_add(other.bytes));
            if wanted.saturating_add(self.committed(node, own.device)) > own.capacity {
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

fn has_volume(cluster: &Cluster, claim: &PersistentVolumeClaim) -> bool {
    indexes::volumes_of(cluster, &name_of(claim)).any(|volume| {
        let owner = volume
            .spec
            .as_ref()
            .and_then(|spec| spec.claim_ref.as_ref());
        owner.is_some_and(|owner| owner.uid == claim.metadata.uid)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_claim_that_never_gets_a_volume_is_not_pending() {
        let claim = |mode: &str| {
            let metadata = json!({"namespace": "a", "name": mode.to_lowercase(), "annotations": {SELECTED_NODE: "n"}});
            let spec = json!({"storageClassName": "local", "accessModes": [mode]});
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}).to_string()
        };
        let (store, _) =
            crate::testing::cluster(&["ReadWriteOnce", "ReadWriteMany"].map(claim)).await;
        // The provisioner refuses `ReadWriteMany`, so only the other claim is pending.
        assert_eq!(store.snapshot().lookup(&PENDING, None, "local").count(), 1);
    }

    #[tokio::test]
    async fn directories_of_one_file_system_share_its_space() {
        let disk =
            |device, available| json!({"device": device, "capacity": 100, "available": available});
        let disks =
            json!({"": disk(1, 90), "/same": disk(1, 90), "/used": disk(2, 10), "/none": null});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n", "annotations": {FREE_SPACE: disks.to_string()}}});
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v", "annotations": {ON_NODE: "n"}}, "spec": {"capacity": {"storage": "60"}}});
        let (store, _) = crate::testing::cluster(&[node.to_string(), volume.to_string()]).await;
        let ledger = Ledger::read(&store.snapshot().into(), |_| true);
        // Each case has requests, as a directory and bytes, and the worst fit among them. An
        // existing volume takes 60 of the 100 bytes of device 1.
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
