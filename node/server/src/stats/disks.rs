//! Measures the pods' disk usage: writable layers, logs and volumes.
//!
//! Walking a directory tree is slow, so `state.tree_sizes` caches the results.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use caravel_api::ObjectMetaExt;
use caravel_api::storage::claim_of;
use caravel_exporter::text::family;
use caravel_host::spawn_blocking;
use caravel_node_state::pods::PodView;
use caravel_node_state::pods::VolumeUsage;
use caravel_runtime::DiskUsage;
use caravel_volumes::space::{self, Space};
use k8s_openapi::api::core::v1::Volume;
use tokio::time::Instant;

use super::walks::MAX_WAIT;
use crate::state::State;

/// One of the node's own file systems.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSystem {
    /// The source of its mount, such as `/dev/sda1`.
    pub device: String,
    pub space: Space,
}

impl FileSystem {
    /// Finds and measures the file system that contains `path`. This call blocks.
    pub fn of(path: &Path) -> Option<Self> {
        let path = path.canonicalize().ok()?;
        let table = caravel_tree::mounts::table().ok()?;
        // The innermost mount that contains `path` is the one with the longest mount point.
        let (_, line) = caravel_tree::mounts::mount_points(&table)
            .filter(|(point, _)| path.starts_with(point))
            .max_by_key(|(point, _)| point.components().count())?;
        // A line of `mountinfo` ends with ` - TYPE SOURCE OPTIONS`.
        let line = String::from_utf8_lossy(line);
        let (_, type_source_options) = line.split_once(" - ")?;
        let source = type_source_options.split(' ').nth(1)?;
        Some(Self {
            device: source.to_owned(),
            space: space::of(&path).ok()?,
        })
    }
}

/// Returns the bytes and then the inodes of a file system, each as `[total, available, used]`.
pub(crate) fn file_system_usage(space: &Space) -> VolumeUsage {
    [space.bytes, space.inodes]
        .map(|amounts| Some([amounts.total, amounts.available, amounts.used]))
}

/// Combines the usage of a directory tree with the capacity and free space of its file system.
pub(crate) fn tree_usage(space: &Space, used: DiskUsage) -> VolumeUsage {
    [(space.bytes, used.bytes), (space.inodes, used.inodes)]
        .map(|(amounts, used)| Some([amounts.total, amounts.available, used]))
}

/// Returns the bytes and inodes of a directory tree. If the walk is not done by `deadline`, returns
/// the last known size.
pub(crate) async fn tree_size(
    state: &State,
    directory: &Path,
    deadline: Instant,
) -> Option<DiskUsage> {
    let path = directory.to_owned();
    let walk = async move {
        Some(spawn_blocking(move || caravel_runtime::cgroup::stats::disk(&path)).await)
    };
    state
        .tree_sizes
        .size(&directory.to_string_lossy(), deadline, walk)
        .await
}

/// Measures the writable layer of the container `id`.
pub(crate) async fn writable_layer(
    state: &State,
    id: &str,
    deadline: Instant,
) -> Option<DiskUsage> {
    let (runtime, container) = (state.runtime.clone(), id.to_owned());
    let walk = async move { runtime.written(&container).await.ok() };
    state.tree_sizes.size(id, deadline, walk).await
}

/// Measures the logs of all runs of a container.
pub(crate) async fn logs(
    state: &State,
    view: &PodView,
    container: &str,
    deadline: Instant,
) -> Option<DiskUsage> {
    let log_file = view.containers.get(container)?.log.as_ref()?;
    let log_directory = log_file.parent()?;
    tree_size(state, log_directory, deadline).await
}

/// Formats the metric `kubelet_container_log_filesystem_used_bytes`.
pub(crate) async fn log_metrics(state: &State) -> String {
    const NAME: &str = "kubelet_container_log_filesystem_used_bytes";
    state.tree_sizes.prune();
    let deadline = Instant::now() + MAX_WAIT;
    let mut samples = String::new();
    for view in state.pods.list() {
        let namespace = view.pod.metadata.namespace();
        let pod = view.pod.metadata.name();
        for container in view.containers.keys() {
            if let Some(DiskUsage { bytes, .. }) = logs(state, &view, container, deadline).await {
                let uid = &view.uid;
                let _ = writeln!(
                    samples,
                    "{NAME}{{container=\"{container}\",namespace=\"{namespace}\",pod=\"{pod}\",uid=\"{uid}\"}} {bytes}"
                );
            }
        }
    }
    if samples.is_empty() {
        return samples;
    }
    let mut header = String::new();
    // This writes the metric's HELP and TYPE lines.
    family(&mut header, NAME, "gauge", "Bytes of a container's logs.");
    header + &samples
}

pub(crate) struct VolumeStats {
    pub name: String,
    pub claim: Option<String>,
    /// Whether the volume counts toward the pod's ephemeral storage.
    pub is_ephemeral: bool,
    pub usage: VolumeUsage,
}

/// Measures the pod's volumes. `claims` has the usage of PersistentVolumeClaims, by mount path. As
/// in upstream, a `hostPath` or inline NFS volume has no statistics.
pub(crate) async fn volumes(
    state: &State,
    view: &PodView,
    claims: &BTreeMap<PathBuf, VolumeUsage>,
    deadline: Instant,
) -> Vec<VolumeStats> {
    let mut all = Vec::new();
    let declared = view
        .pod
        .spec
        .as_ref()
        .and_then(|spec| spec.volumes.as_deref());
    for volume in declared.unwrap_or_default() {
        let Some(path) = view.volumes.get(&volume.name) else {
            continue;
        };
        let usage = if is_node_managed(volume) {
            directory_usage(state, path, deadline).await
        } else {
            claims
                .get(path)
                .copied()
                .or_else(|| state.pods.volume_usage(path))
        };
        let Some(usage) = usage else {
            continue;
        };
        all.push(VolumeStats {
            name: volume.name.clone(),
            claim: claim_of(&view.pod.metadata, volume).map(|claim| claim.to_string()),
            is_ephemeral: is_ephemeral_storage(volume),
            usage,
        });
    }
    all
}

/// Whether the volume is a directory that the node itself creates.
fn is_node_managed(volume: &Volume) -> bool {
    volume.empty_dir.is_some()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

async fn directory_usage(state: &State, path: &Path, deadline: Instant) -> Option<VolumeUsage> {
    let used = tree_size(state, path, deadline).await?;
    let file_system = space::of(path).ok()?;
    Some(tree_usage(&file_system, used))
}

/// Only an `emptyDir` on disk and a ConfigMap volume count as ephemeral storage.
fn is_ephemeral_storage(volume: &Volume) -> bool {
    match &volume.empty_dir {
        Some(empty_dir) => empty_dir.medium.as_deref().is_none_or(str::is_empty),
        None => volume.config_map.is_some(),
    }
}
