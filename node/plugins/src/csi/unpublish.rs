//! Unpublishes a pod's CSI volumes, and unstages the volumes that no other pod uses. Never deletes
//! a volume's data.
//!
//! [`Csi`] is the node's CSI volume manager. It records on disk one `VolumeUse` for each pod and
//! volume. `SHARED_FS_DRIVER` is a built-in driver, whose volumes the node mounts itself.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_host::spawn_blocking;
use caravel_kubelet::csi::Location;
use caravel_node_state::events::Kind;
use caravel_pod::shared_fs::DRIVER as SHARED_FS_DRIVER;
use caravel_volumes::{KernelMounter, Mounter as _};
use k8s_openapi::api::core::v1::Pod;

use super::client::TIMEOUT;
use super::error::CsiError;
use super::{Csi, driver};
use super::{VolumeUse, attachment, shared};
use crate::socket::{RpcError, call};

const REPORT_RETRY: Duration = Duration::from_secs(2);

impl Csi {
    /// Tears down the pod's volumes. The pod's containers must have exited. The caller retries
    /// after an error.
    pub async fn unpublish(&self, pod: &Pod) -> Result<(), CsiError> {
        let uid = pod.metadata.uid();
        let uses = self.uses_of(uid);
        if uses.is_empty() {
            return Ok(());
        }
        // Release the raw block devices and the subPaths first, since they keep a device busy.
        let pod_dir = self.settings.kubelet_dir.join("pods").join(uid);
        let mounter = self.mounter.clone();
        let released = spawn_blocking(move || {
            caravel_volumes::release_devices(&pod_dir, &*mounter).map_err(CsiError::Mount)?;
            caravel_volumes::teardown(&pod_dir.join("volume-subpaths"), &*mounter)
                .map_err(CsiError::Unmount)
        });
        released.await?;
        let teardowns = uses.iter().map(|(target, volume_use)| async move {
            let result = tear_down_volume(self, uid, target, volume_use).await;
            result.map_err(|error| {
                let name = volume_use.names.first().map_or("", String::as_str);
                let error = error.during("UnmountVolume", name);
                self.events
                    .pod(pod, Kind::Warning, "FailedUnmount", error.to_string());
                error
            })
        });
        let results = futures::future::join_all(teardowns).await;
        if uses.values().any(|volume_use| volume_use.attached) {
            // Update the Node's `volumesInUse`. If that fails, a background task repairs it later.
            //
            // For a shared-fs volume, retry here, so that the pod is not deleted first. If this
            // node died with the volume still listed and its pod deleted, the cluster could no
            // longer take the volume away from the node.
            let has_shared_volume = uses
                .values()
                .any(|volume_use| volume_use.driver == SHARED_FS_DRIVER);
            while attachment::report_in_use(self).await.is_err() {
                if !has_shared_volume || self.health.borrow().is_shutting_down() {
                    break;
                }
                tokio::time::sleep(REPORT_RETRY).await;
            }
        }
        results.into_iter().collect()
    }
}

/// Undoes the setup of one volume, in reverse order, and skips the steps that were never recorded.
/// `use_before_lock` may be outdated, so it only identifies the volume. The current use is read
/// again once the volume is locked.
async fn tear_down_volume(
    csi: &Csi,
    uid: &str,
    target: &Path,
    use_before_lock: &VolumeUse,
) -> Result<(), CsiError> {
    let _guard = csi.locks.lock(&use_before_lock.unique_name()).await;
    let Some(mut volume_use) = csi.uses_of(uid).remove(target) else {
        return Ok(());
    };
    // Ignore failures to save the record, since a full disk must not keep a pod from being deleted.
    // An outdated record only causes repeated calls, which drivers allow.
    let save = async |volume_use: &VolumeUse| drop(csi.save_use(uid, target, volume_use).await);
    // 1. Mark the volume as not ready.
    volume_use.ready_in = None;
    save(&volume_use).await;
    // Remove the volume's usage statistics.
    csi.pods.report_volume(target, None);
    let location = |path: &Path| Location {
        volume_id: use_before_lock.handle.clone(),
        path: path.display().to_string(),
    };
    // 2. Unpublish the volume, and remove its mount point.
    if volume_use.published {
        let mut client = driver::find(csi, &volume_use.driver).await?.client();
        call(TIMEOUT, location(target), |request| {
            client.node_unpublish_volume(request)
        })
        .await?;
    }
    if volume_use.driver == SHARED_FS_DRIVER {
        shared::tear_down(csi, target, &volume_use).await?;
    } else {
        remove(target.to_owned()).await?;
        // Fail if files remain, because the pod's directory is deleted next with all its contents.
        if tokio::fs::symlink_metadata(target).await.is_ok() {
            return Err(CsiError::TargetNotEmpty(target.to_owned()));
        }
    }
    volume_use.published = false;
    save(&volume_use).await;
    // 3. Unstage the volume, unless it is still in use. In that case its last user unstages it.
    let is_transferred =
        volume_use.staged.is_some() && transfer_staging_path(csi, (uid, target), &volume_use);
    if !is_transferred && let Some(path) = &volume_use.staged {
        let mut client = driver::find(csi, &volume_use.driver).await?.client();
        let unstaged = call(TIMEOUT, location(path), |request| {
            client.node_unstage_volume(request)
        })
        .await;
        if unstaged.as_ref().is_err_and(RpcError::is_final) {
            // The driver has refused to unstage. Some drivers count the publish calls, including a
            // call that was repeated after a reboot, and require as many unpublish calls. So
            // unpublish once more, and let the caller retry.
            let _ = call(TIMEOUT, location(target), |request| {
                client.node_unpublish_volume(request)
            })
            .await;
        }
        unstaged?;
        remove(path.clone()).await?;
    }
    // 4. Remove the use from the record, and the pod's entry along with its last use.
    csi.uses.lock().retain(|owner, uses| {
        if owner == uid {
            uses.remove(target);
        }
        !uses.is_empty()
    });
    if let Err(error) = csi.uses.save().await {
        tracing::warn!(%error, "the release of a volume is not recorded");
    }
    Ok(())
}

/// Copies the staging path to the volume's other uses, so that the last of them unstages the
/// volume. Returns whether there is another use. `own` is the pod UID and the target path of
/// `volume_use`.
fn transfer_staging_path(csi: &Csi, own: (&str, &Path), volume_use: &VolumeUse) -> bool {
    let mut found = false;
    for (uid, uses) in csi.uses.lock().iter_mut() {
        for (target, other) in uses
            .iter_mut()
            .filter(|(_, other)| other.is_same_volume(volume_use))
        {
            let is_compatible = other.staged.is_none() || other.staged == volume_use.staged;
            if is_compatible && (uid.as_str(), target.as_path()) != own {
                other.staged.clone_from(&volume_use.staged);
                found = true;
            }
        }
    }
    found
}

/// Removes an empty mount point. Also removes the parent directory if it is empty, unless it is the
/// directory `staging`, which volumes share.
pub(super) async fn remove(path: PathBuf) -> Result<(), CsiError> {
    spawn_blocking(move || {
        let mounts = KernelMounter
            .mount_points_below(&path)
            .map_err(CsiError::Unmount)?;
        if let Some(left) = mounts.first() {
            return Err(CsiError::StillMounted(left.clone()));
        }
        // The mount point of a block volume is a file.
        if std::fs::remove_dir(&path).is_err_and(|error| error.kind() == ErrorKind::NotADirectory) {
            let _ = std::fs::remove_file(&path);
        }
        if let Some(parent) = path.parent().filter(|parent| !parent.ends_with("staging")) {
            let _ = std::fs::remove_dir(parent);
        }
        Ok(())
    })
    .await
}
