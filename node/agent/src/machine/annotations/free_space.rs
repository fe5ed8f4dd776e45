//! Publishes the free space of each directory that a local-path StorageClass uses, as an annotation
//! of the Node.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::storage::{Disk, Disks, FREE_SPACE, LOCAL_PATH, local_path_parameters};
use caravel_node_state::annotations::Annotations;
use caravel_node_state::machine::MachineInfo;
use caravel_volumes::{Operation, detached, local_path};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::runtime::reflector::Store;
use tokio::sync::Notify;
use tokio::time::timeout;

const PERIOD: Duration = Duration::from_secs(10);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most directories that are published, to keep the annotation small. The scheduler treats the
/// free space of further directories as unknown.
const MAX_DIRECTORIES: usize = 64;

#[derive(Clone)]
pub(crate) struct FreeSpace {
    pub data_dir: PathBuf,
    pub machine: Arc<dyn MachineInfo>,
    pub annotations: Annotations,
    pub classes: Store<StorageClass>,
    pub classes_changed: Arc<Notify>,
}

impl FreeSpace {
    pub async fn run(self) -> Infallible {
        let mut published = Disks::new();
        loop {
            // The daemon's supervisor reports this loop as stalled if the guard is held for too
            // long.
            let stall_guard = caravel_supervisor::busy();
            let all = self.classes.state();
            let local_classes = all.iter().filter(|class| class.provisioner == LOCAL_PATH);
            let paths = local_classes
                .filter_map(|class| Some(local_path_parameters(class).ok()?.node_path));
            // The empty path stands for the default location, in the node's data directory.
            let paths = BTreeSet::from_iter(paths.chain([String::new()]));
            let measurements = paths.into_iter().take(MAX_DIRECTORIES).map(|path| {
                let last = published.get(&path).copied().flatten();
                let this = &self;
                async move {
                    let measured = this.measure(&path, last.is_none()).await;
                    (path, measured.map(|disk| smoothed(last, disk)))
                }
            });
            published = Disks::from_iter(futures::future::join_all(measurements).await);
            self.annotations
                .set(FREE_SPACE, serde_json::to_string(&published).ok());
            drop(stall_guard);
            let _ = timeout(PERIOD, self.classes_changed.notified()).await;
        }
    }

    /// Measures the disk of one directory. Returns `None` if the directory or its disk is missing,
    /// read-only or does not respond. `is_new` means that there is no earlier measurement.
    async fn measure(&self, node_path: &str, is_new: bool) -> Option<Disk> {
        let parent = match node_path {
            "" => self.data_dir.clone(),
            path => PathBuf::from(path),
        };
        let root = parent.join(local_path::DIRECTORY);
        // Resume unfinished deletions of volumes. `detached` runs a call on its own thread, so that
        // a hung disk blocks nothing else. The call continues when its future is dropped.
        if is_new && !node_path.is_empty() {
            let directory = root.clone();
            drop(detached(Operation::Purge, &root, move || {
                resume_purge(&directory)
            }));
        }
        // If the directory of the volumes does not exist yet, measure its parent.
        let directory = root.clone();
        let machine = self.machine.clone();
        let default_root = self.data_dir.join(local_path::DIRECTORY);
        let measured = detached(Operation::FreeSpace, &root, move || {
            if directory != default_root {
                local_path::disk::check_mounted(&default_root, &parent).ok()?;
            }
            let space = machine.space(&directory);
            space.or_else(|_| machine.space(&parent)).ok()
        });
        let finished_in_time = timeout(MEASURE_TIMEOUT, measured).await.ok()?;
        let space = finished_in_time.flatten()?;
        (!space.read_only).then_some(Disk {
            device: space.device,
            capacity: space.bytes.total,
            available: space.bytes.available,
        })
    }
}

/// Deletes the volumes that an earlier run of the daemon moved aside (*retired*), but did not
/// finish deleting.
fn resume_purge(root: &std::path::Path) {
    for name in local_path::retired(root) {
        if let Err(error) = local_path::purge(root, &name) {
            tracing::warn!(%error, name, "a volume's data was not deleted; the next start tries again");
        }
    }
}

/// Keeps the last value if the change is below 1 % of the disk. That saves updates of the Node,
/// each of which is sent to every node.
fn smoothed(last: Option<Disk>, now: Disk) -> Disk {
    let is_close = |last: &Disk| {
        let differs = last.available.abs_diff(now.available) + last.capacity.abs_diff(now.capacity);
        last.device == now.device && differs < now.capacity / 100
    };
    last.filter(is_close).unwrap_or(now)
}
