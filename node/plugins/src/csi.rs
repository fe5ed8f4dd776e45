//! Sets up and tears down the CSI volumes on this node. It follows upstream's `pkg/volume/csi` and
//! the kubelet's volume manager.
//!
//! The node keeps a *record*, the file `csi.json`, with one `VolumeUse` for each pod and volume.
//! Each step is recorded before the driver is called, and removed from the record only after the
//! driver has undone it (ADR 25). A crash therefore never leaves a mount that is missing from the
//! record. Operations on one volume are serialized.
//!
//! The fields of a `VolumeUse` are set in this order, each before the step beside it:
//!
//! ```text
//! set attached    list the volume in volumesInUse, and wait for the attachment
//! set staged      NodeStageVolume
//! set published   NodePublishVolume
//! set ready_in    containers may start
//! ```

mod attachment;
mod client;
pub(crate) mod driver;
pub(crate) mod error;
mod expand;
mod fs_group;
mod maintain;
mod node_info;
mod publish;
mod request;
mod shared;
mod unpublish;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use caravel_node_state::api::Api;
use caravel_node_state::events::Events;
use caravel_node_state::health::Health;
use caravel_node_state::pods::Pods;
use caravel_node_state::record::{Record, RecordError};
use caravel_volumes::Mounter;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use crate::locks::Locks;
use crate::settings::Settings;
use client::Driver;
use error::CsiError;

#[derive(Clone)]
pub struct Csi {
    settings: Arc<Settings>,
    api: Api,
    events: Events,
    pods: Pods,
    health: watch::Sender<Health>,
    mounter: Arc<dyn Mounter>,
    /// The registered drivers. If several have the same name, as during a rolling update, the one
    /// that registered last is used.
    drivers: watch::Sender<Vec<Arc<Driver>>>,
    uses: Arc<Record<VolumeUses>>,
    /// One lock for each volume.
    locks: Locks,
    /// Serializes the updates of the CSINode.
    writing_node_info: Arc<Mutex<()>>,
    /// Serializes the updates of the Node's `volumesInUse`.
    writing_in_use: Arc<Mutex<()>>,
}

/// The uses by pod UID, then by target path.
type VolumeUses = BTreeMap<String, BTreeMap<PathBuf, VolumeUse>>;

/// One pod's use of one volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct VolumeUse {
    driver: String,
    /// The CSI volume handle.
    handle: String,
    /// The volume's names in the pod's spec.
    names: Vec<String>,
    /// Whether the volume is listed in the Node's `volumesInUse`.
    attached: bool,
    /// The staging path, if the volume may have been staged.
    staged: Option<PathBuf>,
    /// Whether the volume may have been published.
    published: bool,
    /// The ID of the boot in which the volume became ready for containers.
    ready_in: Option<String>,
    /// Whether the target was a mount point when the volume became ready.
    mounted: bool,
    /// The volume's size in bytes when this node mounted or last expanded it. Release 0.5.0 did not
    /// record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<i64>,
}

impl VolumeUse {
    fn unique_name(&self) -> String {
        caravel_api::csi::unique_name(&self.driver, &self.handle)
    }

    fn is_same_volume(&self, other: &Self) -> bool {
        (&self.driver, &self.handle) == (&other.driver, &other.handle)
    }
}

impl Csi {
    /// Loads the record from the data directory.
    pub fn open(
        settings: &Settings,
        api: Api,
        events: Events,
        pods: Pods,
        health: watch::Sender<Health>,
        mounter: Arc<dyn Mounter>,
    ) -> Result<Self, RecordError> {
        Ok(Self {
            settings: Arc::new(settings.clone()),
            api,
            events,
            pods,
            health,
            mounter,
            drivers: watch::Sender::default(),
            uses: Arc::new(open_record(&settings.data_dir)?),
            locks: Locks::default(),
            writing_node_info: Arc::default(),
            writing_in_use: Arc::default(),
        })
    }

    /// Returns the names for the Node's `volumesInUse`.
    pub fn in_use(&self) -> BTreeSet<String> {
        let uses = self.uses.lock();
        let all = uses.values().flat_map(BTreeMap::values);
        all.filter(|volume_use| volume_use.attached)
            .map(VolumeUse::unique_name)
            .collect()
    }

    fn is_ready(&self, volume_use: &VolumeUse) -> bool {
        volume_use.ready_in.as_ref() == Some(&self.settings.boot_id)
    }

    fn uses_of(&self, uid: &str) -> BTreeMap<PathBuf, VolumeUse> {
        self.uses.lock().get(uid).cloned().unwrap_or_default()
    }

    /// Adds or updates a `VolumeUse`, and saves the record to disk.
    async fn save_use(
        &self,
        uid: &str,
        target: &Path,
        volume_use: &VolumeUse,
    ) -> Result<(), CsiError> {
        (self.uses.lock().entry(uid.to_owned()).or_default())
            .insert(target.to_owned(), volume_use.clone());
        Ok(self.uses.save().await?)
    }
}

fn open_record(data_dir: &Path) -> Result<Record<VolumeUses>, RecordError> {
    Record::open(data_dir.join("csi.json"))
}

/// Checks that the record can be read.
pub(crate) fn check_record(data_dir: &Path) -> Result<(), RecordError> {
    open_record(data_dir).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_written_by_an_earlier_release_is_read() {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/upgrade/plugins");
        let record = open_record(Path::new(fixtures)).unwrap();
        let (target, volume_use) = record.lock()["pod-uid"].clone().pop_first().unwrap();
        assert!(target.ends_with("pv/mount") && volume_use.attached && volume_use.published);
        assert_eq!(
            volume_use.unique_name(),
            "kubernetes.io/csi/example.com^disk-1"
        );
        assert_eq!(volume_use.names, ["data"]);
        assert!(volume_use.staged.is_some() && volume_use.ready_in.is_some());
        assert_eq!(volume_use.size, None);
        let record = open_record(&Path::new(fixtures).join("with-size")).unwrap();
        let (_, volume_use) = record.lock()["pod-uid"].clone().pop_first().unwrap();
        assert_eq!(volume_use.size, Some(1 << 20));
    }
}
