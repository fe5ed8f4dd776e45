//! CSI volumes on this node. Follows `pkg/volume/csi` and the kubelet's volume manager.
//!
//! Whatever a driver is asked to set up is recorded first, and forgotten only after the driver has taken it down (ADR 25). Operations on
//! one volume take turns.

mod attachment;
mod client;
pub(crate) mod driver;
mod expand;
pub(crate) mod maintain;
pub(crate) mod node_info;
pub(crate) mod publish;
mod request;
pub(crate) mod unpublish;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use crate::plugins::Locks;
use crate::plugins::record::Record;
use client::Driver;

pub(crate) struct Csi {
    /// The last one of a name counts: during an update, two pods of a driver may be registered.
    drivers: watch::Sender<Vec<Arc<Driver>>>,
    /// By pod UID and target path.
    uses: Record<BTreeMap<String, BTreeMap<PathBuf, Use>>>,
    volumes: Locks,
    writing_node_info: Mutex<()>,
    writing_in_use: Mutex<()>,
}

/// One pod's use of one volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Use {
    driver: String,
    handle: String,
    /// Its names in the pod.
    names: Vec<String>,
    /// Whether it is listed in the Node's `volumesInUse`.
    attached: bool,
    /// Where it may be staged.
    staged: Option<PathBuf>,
    /// Whether it may be published.
    published: bool,
    /// The boot in which it became ready for containers.
    ready_in: Option<String>,
    /// Whether its target was a mount point then.
    mounted: bool,
}

impl Use {
    fn unique_name(&self) -> String {
        caravel_api::csi::unique_name(&self.driver, &self.handle)
    }

    fn is_same_volume(&self, other: &Self) -> bool {
        (&self.driver, &self.handle) == (&other.driver, &other.handle)
    }
}

impl Csi {
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            drivers: watch::Sender::default(),
            uses: Record::open(data_dir.join("csi.json"))?,
            volumes: Locks::default(),
            writing_node_info: Mutex::default(),
            writing_in_use: Mutex::default(),
        })
    }

    /// For the Node's `volumesInUse`.
    pub fn in_use(&self) -> BTreeSet<String> {
        let uses = self.uses.lock();
        let all = uses.values().flat_map(BTreeMap::values);
        all.filter(|it| it.attached).map(Use::unique_name).collect()
    }

    fn uses_of(&self, uid: &str) -> BTreeMap<PathBuf, Use> {
        self.uses.lock().get(uid).cloned().unwrap_or_default()
    }

    async fn record(&self, uid: &str, target: &Path, used: &Use) -> Result<(), String> {
        (self.uses.lock().entry(uid.to_owned()).or_default())
            .insert(target.to_owned(), used.clone());
        self.uses.save().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_record_is_read() {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/upgrade/plugins");
        let csi = Csi::open(Path::new(fixtures)).unwrap();
        let (target, used) = csi.uses_of("pod-uid").pop_first().unwrap();
        assert!(target.ends_with("pv/mount") && used.attached && used.published);
        assert_eq!(used.unique_name(), "kubernetes.io/csi/example.com^disk-1");
        assert_eq!(used.names, ["data"]);
        assert!(used.staged.is_some() && used.ready_in.is_some());
    }
}
