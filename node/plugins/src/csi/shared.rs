//! Mounts *shared volumes*, which are directories on NFS, CephFS or GlusterFS. They look like CSI
//! volumes of the driver `shared-fs.caravel.io`, but the node mounts them without calling a driver.
//!
//! A pod mounts a volume through a file system *client*: a FUSE process or a kernel NFS mount. A
//! `target` is the path of that mount. A volume is *exclusive* if only one node may use it at a
//! time. Its pods all use one client, since they expect to share files as on a local disk.

use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_host::blocking;
use caravel_pod::shared_fs::{DRIVER, Share, is_exclusive, is_read_only};
use caravel_volumes::{Cause, Mounter, Operation, detached, shared};
use k8s_openapi::api::core::v1::Pod;

use super::error::CsiError;
use super::volume::Volume;
use super::{Csi, VolumeUse, VolumeUses, attachment, fs_group, request};

/// Limits on mounts, since each mount can have a client process whose memory is charged to no pod.
const MAX_PER_POD: usize = 16;
const MAX_PER_NODE: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(45);
const PREDECESSOR_POLL: Duration = Duration::from_millis(250);
const MAX_PREDECESSOR_POLLS: usize = 40;

impl Csi {
    /// Whether one of the pod's shared volumes has lost its mount or its client, and must be
    /// mounted again.
    pub async fn has_broken_share(&self, uid: &str) -> bool {
        let mut uses = self.uses_of(uid);
        uses.retain(|_, volume_use| volume_use.driver == DRIVER);
        let checks = uses.iter().map(|(target, volume_use)| async move {
            let _guard = self.locks.lock(&target.to_string_lossy()).await;
            // Abort a client whose mount the server has invalidated. Its pending writes are lost.
            let checked = run_with_timeout(self, target, volume_use, shared::abort_if_stale);
            if let Err(error) = checked.await {
                tracing::warn!(%error, target = %target.display(), "a stale mount may remain");
            }
            !is_usable(self, target)
        });
        futures::future::join_all(checks)
            .await
            .into_iter()
            .any(|is_broken| is_broken)
    }
}

pub(super) fn is_usable(csi: &Csi, target: &Path) -> bool {
    blocking(|| shared::is_usable(target, &*csi.mounter))
}

/// Mounts the volume for the pod, unless it is already usable, and returns the mount's path. The
/// mount is recorded on disk as a `VolumeUse`.
pub(super) async fn set_up(csi: &Csi, pod: &Pod, volume: &Volume) -> Result<PathBuf, CsiError> {
    let claimed = volume.claimed.as_ref();
    // Require a PersistentVolume. With an inline volume, a pod's author could choose any server and
    // directory.
    let spec = claimed.and_then(|claimed| claimed.volume.as_ref()?.spec.as_ref());
    let spec = spec.ok_or(CsiError::InlineShare)?;
    let mut share = Share::of_volume(spec)?;
    // A pod that only reads an exclusive volume must be able to share its client with a writer. The
    // mounts of that pod's containers are read-only.
    let has_writers = is_exclusive(spec) && volume.source.read_only != Some(true);
    if (volume.read_only && !has_writers) || is_read_only(spec) {
        share.options.push("ro".to_owned());
    }
    let uid = pod.metadata.uid();
    let pod_dir = csi.settings.kubelet_dir.join("pods").join(uid);
    let target = shared::target(&pod_dir, &volume.name);
    // Containers that start together all find the mount broken, and only one must repair it.
    let _guard = csi.locks.lock(&target.to_string_lossy()).await;
    let recorded = csi.uses_of(uid).remove(&target);
    if recorded.is_some_and(|volume_use| csi.is_ready(&volume_use)) && is_usable(csi, &target) {
        return Ok(target);
    }
    let mut volume_use = VolumeUse {
        driver: DRIVER.into(),
        handle: share.directory.clone(),
        names: volume.names.clone(),
        attached: is_exclusive(spec),
        mounted: true,
        ..VolumeUse::default()
    };
    check_limits(csi, uid, &target)?;
    csi.save_use(uid, &target, &volume_use).await?;
    // Only an exclusive volume needs a VolumeAttachment.
    if is_exclusive(spec) {
        wait_for_predecessors(csi, pod, &volume_use).await?;
        attachment::wait(csi, uid, &volume_use).await?;
    }
    let secret = request::secrets(csi, volume.source.node_stage_secret_ref.as_ref()).await?;
    let cgroup_parent = csi.settings.cgroup_parent.clone();
    let (uses, own_use) = (csi.uses.clone(), volume_use.clone());
    let mount = move |target: &Path, mounter: &dyn Mounter| {
        // List the neighbours only now, because one may have mounted while this pod waited.
        let neighbours = neighbours_of(&uses.lock(), target, &own_use);
        shared::mount(
            &share,
            &secret,
            target,
            &neighbours,
            &cgroup_parent,
            mounter,
        )
    };
    run_with_timeout(csi, &target, &volume_use, mount).await?;
    // A server may always refuse `fsGroup`, as NFS does with `root_squash`. The pod then starts
    // without it, so fail only if a retry could help.
    let needs_fs_group = is_exclusive(spec) && !volume.read_only;
    if needs_fs_group
        && let Err(error) = fs_group::apply(csi, pod, volume, &target).await
        && fs_group::is_retryable(error.kind())
    {
        return Err(CsiError::FsGroup(error));
    }
    // Mark the volume as ready until the next reboot.
    volume_use.ready_in = Some(csi.settings.boot_id.clone());
    csi.save_use(uid, &target, &volume_use).await?;
    Ok(target)
}

pub(super) async fn tear_down(
    csi: &Csi,
    target: &Path,
    volume_use: &VolumeUse,
) -> Result<(), CsiError> {
    run_with_timeout(csi, target, volume_use, shared::unmount).await
}

/// Returns the targets of the other pods whose client this use must share. Only an exclusive volume
/// is `attached`.
fn neighbours_of(uses: &VolumeUses, target: &Path, volume_use: &VolumeUse) -> Vec<PathBuf> {
    let is_neighbour = |(path, other): &(&PathBuf, &VolumeUse)| {
        // Static volumes on different file systems can have the same handle, so the names of the
        // PersistentVolumes, which are those of the targets' parents, must match too.
        let [own_name, name] =
            [target, path.as_path()].map(|path| path.parent().and_then(Path::file_name));
        volume_use.attached
            && other.is_same_volume(volume_use)
            && name == own_name
            && *path != target
    };
    let neighbours = uses.values().flatten().filter(is_neighbour);
    neighbours.map(|(path, _)| path.clone()).collect()
}

/// Waits until the *predecessors* of `pod`, the pods that it replaces on this node, have unmounted
/// the volume. Their clients may still have writes queued.
async fn wait_for_predecessors(
    csi: &Csi,
    pod: &Pod,
    volume_use: &VolumeUse,
) -> Result<(), CsiError> {
    for _ in 0..MAX_PREDECESSOR_POLLS {
        // Find the other pods on this node that may still have a client for the volume. A client
        // can exist only while its own directory, the target's parent, exists.
        let mut other_pods = csi.uses.lock().clone();
        other_pods.retain(|uid, uses| {
            let has_client = |(target, other): (&PathBuf, &VolumeUse)| {
                other.is_same_volume(volume_use) && target.parent().is_some_and(Path::exists)
            };
            uid != pod.metadata.uid() && uses.iter().any(has_client)
        });
        // The wait ends once none of those pods is a predecessor. A pod that the node no longer
        // knows counts as a predecessor.
        let is_no_predecessor = |uid: &String| {
            csi.pods
                .by_uid(uid)
                .is_some_and(|view| !is_predecessor(&view.pod, pod))
        };
        if other_pods.keys().all(is_no_predecessor) {
            return Ok(());
        }
        tokio::time::sleep(PREDECESSOR_POLL).await;
    }
    Err(CsiError::Predecessor)
}

/// Whether `pod` may be replacing `other`. The names are compared too, because after a forced
/// deletion, the node's copy of `other` may still look like a running pod.
fn is_predecessor(other: &Pod, pod: &Pod) -> bool {
    other.metadata.deletion_timestamp.is_some()
        || caravel_pod::status::is_terminal(other)
        || other.metadata.name == pod.metadata.name
}

fn check_limits(csi: &Csi, uid: &str, target: &Path) -> Result<(), CsiError> {
    let is_other_share = |(path, volume_use): &(&PathBuf, &VolumeUse)| {
        volume_use.driver == DRIVER && *path != target
    };
    if csi.uses_of(uid).iter().filter(is_other_share).count() >= MAX_PER_POD {
        return Err(CsiError::TooManyShares("pod", MAX_PER_POD));
    }
    if csi
        .uses
        .lock()
        .values()
        .flatten()
        .filter(is_other_share)
        .count()
        >= MAX_PER_NODE
    {
        return Err(CsiError::TooManyShares("node", MAX_PER_NODE));
    }
    Ok(())
}

/// Runs `work` on its own thread. Calls for the same client take turns. After a timeout, they fail
/// until `work` has returned.
async fn run_with_timeout(
    csi: &Csi,
    target: &Path,
    volume_use: &VolumeUse,
    work: impl FnOnce(&Path, &dyn Mounter) -> Result<(), Cause> + Send + 'static,
) -> Result<(), CsiError> {
    let client = if volume_use.attached {
        volume_use.unique_name()
    } else {
        target.to_string_lossy().into_owned()
    };
    let _guard = csi.locks.lock(&format!("client {client}")).await;
    let mounter = csi.mounter.clone();
    let path = target.to_owned();
    let running = detached(Operation::Share, Path::new(&client), move || {
        work(&path, &*mounter)
    });
    let result = tokio::time::timeout(TIMEOUT, running).await.ok().flatten();
    Ok(result.unwrap_or(Err(Cause::Blocked))?)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    #[test]
    fn a_pod_waits_only_for_the_pods_that_it_may_replace() {
        let pod = from_value(json!({"metadata": {"name": "a"}})).unwrap();
        for (name, deleted, phase, expected) in [
            ("b", None, "Running", false),
            ("a", None, "Running", true),
            ("b", None, "Failed", true),
            ("b", Some("2026-01-01T00:00:00Z"), "Running", true),
        ] {
            let other = json!({"metadata": {"name": name, "deletionTimestamp": deleted}, "status": {"phase": phase}});
            let found = super::is_predecessor(&from_value(other).unwrap(), &pod);
            assert_eq!(found, expected, "{name} {phase}");
        }
    }
}
