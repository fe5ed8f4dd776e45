//! Measures the node's available resources, and each pod's usage of those resources. A [`Level`] is
//! the available amount and the capacity for one eviction signal.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use caravel_api::Quantity;
use caravel_host::spawn_blocking;
use caravel_node_state::machine::MachineInfo;
use caravel_node_state::pods::PodView;
use caravel_pod::spec::priority;
use caravel_pod::{resources, status};
use caravel_runtime::DiskUsage;

use super::Eviction;
use super::pressure::{Level, Levels};
use super::rank::Candidate;
use crate::config::eviction::Signal;
use crate::pod::paths::PodPaths;
use crate::pod::steps::storage::over_size_message;

/// Measures every signal. If `system-reserved` includes memory, the result has a second memory
/// level, for the cgroup of all pods. That level is upstream's `allocatableMemory.available`.
pub(super) fn node_levels(eviction: &Eviction) -> Levels {
    let (machine, paths) = (&*eviction.machine, &eviction.paths);
    let mut levels = machine_levels(machine, paths.kubelet_dir(), paths.data_dir());
    let reserved = &eviction.reserved;
    let limit = || reserved.memory_limit(&machine.read(paths.kubelet_dir()));
    // The capacity is zero if the machine's memory cannot be read, which is no shortage.
    if let Some(capacity @ 1..) = reserved.has_memory().then(limit) {
        let used = machine.pods_working_set(&eviction.cgroup_parent);
        let available = (capacity - signed(used)).max(0);
        levels.push((
            Signal::Memory,
            Level {
                available,
                capacity,
            },
        ));
    }
    levels
}

fn machine_levels(machine: &dyn MachineInfo, node_fs: &Path, image_fs: &Path) -> Levels {
    let mut levels = Levels::new();
    let mut put = |signal, amounts: Option<(i64, i64)>| {
        if let Some((available, capacity)) = amounts.filter(|(_, capacity)| *capacity > 0) {
            levels.push((
                signal,
                Level {
                    available,
                    capacity,
                },
            ));
        }
    };
    put(Signal::Memory, machine.memory());
    for (path, bytes, inodes) in [
        (node_fs, Signal::NodeFs, Signal::NodeFsInodes),
        (image_fs, Signal::ImageFs, Signal::ImageFsInodes),
    ] {
        let disk = machine.disk(path);
        put(bytes, disk.map(|disk| (disk.free, disk.total)));
        put(
            inodes,
            disk.map(|disk| (signed(disk.inodes_free), signed(disk.inodes))),
        );
    }
    put(Signal::Pids, machine.pids());
    levels
}

/// Whether `path` is on the file system that the signal measures.
pub(super) fn is_measured_by(paths: &PodPaths, signal: Signal, path: &Path) -> bool {
    let measured = match signal {
        Signal::NodeFs | Signal::NodeFsInodes => paths.kubelet_dir(),
        Signal::ImageFs | Signal::ImageFsInodes => paths.data_dir(),
        Signal::Memory | Signal::Pids => return false,
    };
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    device(path).is_some_and(|found| Some(found) == device(measured))
}

/// Finds the running pods that have a volume which is over its size, on the disk whose free bytes
/// the signal measures. Returns their UIDs and eviction messages. This function blocks.
pub(super) fn over_size(eviction: &Eviction, signal: Signal) -> Vec<(String, String)> {
    let mut views = eviction.pods.list();
    views.retain(|view| matches!(signal, Signal::NodeFs | Signal::ImageFs) && !view.cleaned);
    let of_pod = |view: &PodView| {
        view.volumes.iter().find_map(|(name, path)| {
            let [size, _, used] = eviction.pods.volume_usage(path)?[0]?;
            (used > size && is_measured_by(&eviction.paths, signal, path))
                .then(|| (view.uid.clone(), over_size_message(name, size, used)))
        })
    };
    views.iter().filter_map(|view| of_pod(view)).collect()
}

/// Measures every pod that has not terminated. A pod that is being deleted is included, because its
/// grace period may be long.
pub(super) async fn candidates(eviction: &Eviction, signal: Signal) -> Vec<Candidate> {
    let mut all = Vec::new();
    for view in eviction.pods.list() {
        let Some(spec) = &view.pod.spec else {
            continue;
        };
        if status::is_terminal(&view.pod) {
            continue;
        }
        let stats = async || {
            eviction
                .runtime
                .pod_stats(&view.uid)
                .await
                .unwrap_or_default()
        };
        let used = match signal {
            Signal::Memory => stats().await.memory_working_set,
            Signal::Pids => stats().await.pids,
            Signal::NodeFs | Signal::ImageFs => on_disk(eviction, signal, &view).await.bytes,
            Signal::NodeFsInodes | Signal::ImageFsInodes => {
                on_disk(eviction, signal, &view).await.inodes
            }
        };
        all.push(Candidate {
            uid: view.uid.clone(),
            priority: priority(spec),
            used: signed(used),
            requested: resources::requests(spec)
                .get(signal.resource())
                .map_or(0, Quantity::value),
        });
    }
    all
}

/// The disk usage of the pod's `emptyDir` volumes, logs and writable layers, counting only those
/// that are on the signal's file system.
async fn on_disk(eviction: &Eviction, signal: Signal, view: &PodView) -> DiskUsage {
    let paths = &eviction.paths;
    let mut parts = Vec::new();
    for directory in [
        paths
            .directory(&view.pod)
            .join("volumes/kubernetes.io~empty-dir"),
        paths.log_directory(&view.pod),
    ] {
        if is_measured_by(paths, signal, &directory) {
            parts.push(
                spawn_blocking(move || caravel_runtime::cgroup::stats::disk(&directory)).await,
            );
        }
    }
    if is_measured_by(paths, signal, paths.data_dir()) {
        for id in view.containers.values().flat_map(|container| &container.id) {
            parts.push(eviction.runtime.written(id).await.unwrap_or_default());
        }
    }
    DiskUsage {
        bytes: parts.iter().map(|part| part.bytes).sum(),
        inodes: parts.iter().map(|part| part.inodes).sum(),
    }
}

fn signed(amount: u64) -> i64 {
    i64::try_from(amount).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use caravel_node_state::machine::LocalMachine;

    use super::*;

    #[test]
    fn this_machine_can_be_measured() {
        let levels = machine_levels(&LocalMachine, Path::new("/"), Path::new("/"));
        for signal in [
            Signal::Memory,
            Signal::NodeFs,
            Signal::ImageFs,
            Signal::Pids,
        ] {
            let Level {
                available,
                capacity,
            } = levels.iter().find(|(of, _)| *of == signal).unwrap().1;
            assert!((0..capacity).contains(&available), "{signal:?}");
        }
    }
}
