//! Lists the local-path directories on this node, so that `caravel doctor` can find those without a PersistentVolume.

use std::path::Path;
use std::time::Duration;

use caravel_api::storage::is_node_path;
use caravel_volumes::local_path::{DIRECTORY, is_marked};
use caravel_volumes::{Operation, detached};
use futures::future::join_all;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_NODE_PATHS: usize = 64;
const MAX_VOLUMES: usize = 2000;

/// Lists the volume directories in the node's `default` directory for volumes, and in `node_paths`,
/// the directories that StorageClasses name as their `nodePath`. A `nodePath` is skipped if it
/// lacks the provisioner's marker (`is_marked`), which means that the provisioner never used it. A
/// disk that does not respond is skipped too.
pub(crate) async fn list(default: &Path, mut node_paths: Vec<String>) -> Vec<String> {
    node_paths.retain(|path| is_node_path(path));
    node_paths.truncate(MAX_NODE_PATHS);
    let mut roots = std::collections::BTreeSet::from([default.to_owned()]);
    roots.extend(
        node_paths
            .iter()
            .map(|path| Path::new(path).join(DIRECTORY)),
    );
    let mut reads = Vec::new();
    for root in roots {
        let is_default = root == default;
        // Read on a separate thread, so that the timeout works even if the disk hangs.
        let read = detached(Operation::Statistics, &root.clone(), move || {
            if is_default || is_marked(&root) {
                directories(&root)
            } else {
                Vec::new()
            }
        });
        reads.push(timeout(TIMEOUT, read));
    }
    let results = join_all(reads).await.into_iter();
    results
        .filter_map(|result| result.ok()?)
        .flatten()
        .take(MAX_VOLUMES)
        .collect()
}

fn directories(root: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(root).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("pvc-"))
        .map(|entry| entry.path().to_string_lossy().into_owned())
        .take(MAX_VOLUMES)
        .collect()
}
