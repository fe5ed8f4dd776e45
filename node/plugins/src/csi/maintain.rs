//! Maintains a running pod's CSI volumes: expands them, republishes them for `requiresRepublish`,
//! and reads their usage.
//!
//! Each volume is reconciled once in each *round*. `Csi` is the node's CSI volume manager. A
//! volume's `target` is the path at which it is published for the pod.

use std::path::Path;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::csi::{Feature, Location, Publish, Stats, Unit};
use caravel_node_state::events::Kind;
use caravel_node_state::pods::VolumeUsage;
use caravel_pod::shared_fs::DRIVER as SHARED_FS_DRIVER;
use caravel_volumes::FetchedObjects;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::CSIDriverSpec;

use super::client::{Driver, TIMEOUT};
use super::error::CsiError;
use super::{Csi, driver};
use super::{VolumeUse, expand, request, volume};
use crate::claims;
use crate::socket::call;

/// The interval between rounds. Each round polls the PersistentVolumeClaims, because a node is not
/// allowed to watch them.
const PERIOD: Duration = Duration::from_secs(15);
/// Usage is read, and volumes are republished, once in this many rounds.
const ROUNDS_PER_REFRESH: u32 = 4;
/// A round is skipped if the volume's lock is not free within this time.
const LOCK_WAIT: Duration = Duration::from_secs(1);

impl Csi {
    /// Maintains the pod's published volumes, and returns once all of them are unpublished.
    pub async fn maintain(&self, pod: &Pod) {
        let uid = pod.metadata.uid();
        let uses = self.uses_of(uid).into_iter();
        let loops = uses.map(|(target, volume_use)| async move {
            for round in (0..ROUNDS_PER_REFRESH).cycle() {
                tokio::time::sleep(PERIOD).await;
                if !is_published(self, uid, &target) {
                    return;
                }
                let is_refresh_round = round == 0;
                if let Err(error) =
                    reconcile(self, pod, &target, &volume_use, is_refresh_round).await
                {
                    tracing::debug!(%error, pod = pod.metadata.name, "CSI volume not maintained");
                }
            }
        });
        futures::future::join_all(loops).await;
    }
}

/// Whether the volume is still published. Its `VolumeUse` record survives a reboot, so `is_ready`
/// checks that it was published since the last boot. The built-in shared file systems (NFS, CephFS
/// and GlusterFS) skip that check.
fn is_published(csi: &Csi, uid: &str, target: &Path) -> bool {
    (csi.uses_of(uid).get(target))
        .is_some_and(|volume_use| csi.is_ready(volume_use) || volume_use.driver == SHARED_FS_DRIVER)
}

/// Runs one round for one volume. Every round expands the volume if that is due. A refresh round
/// first also reads the volume's usage, and republishes the volume if its driver requires that.
async fn reconcile(
    csi: &Csi,
    pod: &Pod,
    target: &Path,
    volume_use: &VolumeUse,
    is_refresh_round: bool,
) -> Result<(), CsiError> {
    if volume_use.driver == SHARED_FS_DRIVER {
        // The node mounts these volumes itself, so there is no driver to call. Only keep the
        // log of the file system's FUSE client from growing too large.
        caravel_host::blocking(|| caravel_volumes::shared::trim_log(target));
        return Ok(());
    }
    let uid = pod.metadata.uid();
    let driver = driver::find(csi, &volume_use.driver).await?;
    let features = driver.features().await?;
    // Outside a refresh round the spec stays empty, so the volume is not republished.
    let mut driver_spec = CSIDriverSpec::default();
    if is_refresh_round {
        if features.contains(&Feature::Stats) {
            report_usage(csi, &driver, uid, target, volume_use).await;
        }
        driver_spec = request::driver_spec(csi, &volume_use.driver).await?;
    }
    let republishes = driver_spec.requires_republish == Some(true);
    if !republishes && !features.contains(&Feature::Expand) {
        return Ok(());
    }
    // Fetch only this volume's claim, and not those of the pod's other volumes.
    let reduced_pod = with_only_volumes(pod, &volume_use.names);
    let objects = FetchedObjects {
        claims: claims::of_pod(&csi.api, &reduced_pod).await?,
        ..FetchedObjects::default()
    };
    let is_this_volume = |name: &str| volume_use.names.iter().any(|own| own == name);
    for volume in volume::of_pod(pod, &objects, is_this_volume)? {
        let name = volume_use.unique_name();
        // If another operation has the volume's lock, leave the work to a later round.
        let Ok(_guard) = tokio::time::timeout(LOCK_WAIT, csi.locks.lock(&name)).await else {
            break;
        };
        // Check again under the lock, so that a volume that was just torn down is not republished.
        if !is_published(csi, uid, target) {
            break;
        }
        if republishes {
            let message =
                request::publish(csi, pod, (&volume, volume_use), &driver_spec, &features).await;
            let result = match message {
                Ok(message) => republish(&driver, message).await,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                let why = error.during("MountVolume.SetUp", &volume.name).to_string();
                csi.events.pod(pod, Kind::Warning, "FailedMount", why);
            }
        }
        expand::expand_if_pending(csi, pod, &volume, &driver, &features).await;
        // If several nodes mount the volume, each of them must expand it. The first node already
        // marks the claim as resized, so on the others the call above finds nothing pending.
        expand::expand_after_other_node(csi, pod, &volume, &driver, &features).await;
    }
    Ok(())
}

/// Asks the driver for the volume's usage, and reports it for the pod with the UID `uid`.
async fn report_usage(
    csi: &Csi,
    driver: &Driver,
    uid: &str,
    target: &Path,
    volume_use: &VolumeUse,
) {
    let mut client = driver.client();
    let location = Location {
        volume_id: volume_use.handle.clone(),
        path: target.display().to_string(),
    };
    let response = call(PERIOD, location, |request| {
        client.node_get_volume_stats(request)
    })
    .await;
    // Report no usage for a volume that was unpublished during the call.
    let volume_usage = match response {
        Ok(stats) if is_published(csi, uid, target) => Some(usage(stats)),
        _ => None,
    };
    csi.pods.report_volume(target, volume_usage);
}

async fn republish(driver: &Driver, message: Publish) -> Result<(), CsiError> {
    let mut client = driver.client();
    call(TIMEOUT, message, |request| {
        client.node_publish_volume(request)
    })
    .await?;
    Ok(())
}

/// Returns a copy of the pod that has only the volumes with these names.
fn with_only_volumes(pod: &Pod, names: &[String]) -> Pod {
    let mut pod = pod.clone();
    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|volume| names.contains(&volume.name));
    }
    pod
}

/// Returns the total, available and used amounts, first of bytes and then of inodes.
fn usage(stats: Stats) -> VolumeUsage {
    [Unit::Bytes, Unit::Inodes].map(|unit| {
        let found = stats.usage.iter().find(|usage| usage.unit() == unit)?;
        Some([found.total, found.available, found.used].map(|amount| amount.max(0).unsigned_abs()))
    })
}
