//! Maintains a running pod's CSI volumes: expands them, republishes them for `requiresRepublish`,
//! and reads their usage.
//!
//! Each volume is reconciled once in each *round*. `Csi` is the node's CSI volume manager. A
//! volume's `target` is the path at which it is published for the pod.

use std::path::Path;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::csi::{Feature, Location, Stats, Unit};
use caravel_node_state::events::Kind;
use caravel_node_state::pods::VolumeUsage;
use caravel_pod::shared_fs::DRIVER as SHARED_FS_DRIVER;
use caravel_volumes::Objects;
use k8s_openapi::api::core::v1::Pod;

use super::client::TIMEOUT;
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
                if let Err(error) = reconcile(self, pod, (&target, &volume_use), round == 0).await {
                    tracing::debug!(%error, pod = pod.metadata.name, "CSI volume not maintained");
                }
            }
        });
        futures::future::join_all(loops).await;
    }
}

/// Whether the volume is still published. A driver's volume counts only if it was published since
/// the last boot.
fn is_published(csi: &Csi, uid: &str, target: &Path) -> bool {
    (csi.uses_of(uid).get(target))
        .is_some_and(|volume_use| csi.is_ready(volume_use) || volume_use.driver == SHARED_FS_DRIVER)
}

async fn reconcile(
    csi: &Csi,
    pod: &Pod,
    (target, volume_use): (&Path, &VolumeUse),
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
    let (features, mut client) = (driver.features().await?, driver.client());
    let mut spec = Default::default();
    if is_refresh_round {
        if features.contains(&Feature::Stats) {
            let location = Location {
                volume_id: volume_use.handle.clone(),
                path: target.display().to_string(),
            };
            let stats = call(PERIOD, location, |request| {
                client.node_get_volume_stats(request)
            })
            .await;
            let stats = stats.ok().filter(|_| is_published(csi, uid, target));
            csi.pods.report_volume(target, stats.map(usage));
        }
        spec = request::driver_spec(csi, &volume_use.driver).await?;
    }
    let republishes = spec.requires_republish == Some(true);
    if !republishes && !features.contains(&Feature::Expand) {
        return Ok(());
    }
    let is_this_volume = |name: &str| volume_use.names.iter().any(|own| own == name);
    // Fetch only this volume's claim, by passing a copy of the pod without its other volumes.
    let mut filtered = pod.clone();
    let volumes = filtered
        .spec
        .iter_mut()
        .filter_map(|spec| spec.volumes.as_mut());
    volumes.for_each(|all| all.retain(|volume| is_this_volume(&volume.name)));
    let claims = claims::of_pod(&csi.api, &filtered).await;
    let objects = Objects {
        claims: claims?,
        ..Objects::default()
    };
    for volume in volume::of_pod(pod, &objects, is_this_volume)? {
        let name = volume_use.unique_name();
        let guard = tokio::time::timeout(LOCK_WAIT, csi.locks.lock(&name)).await;
        if guard.is_err() || !is_published(csi, uid, target) {
            break;
        }
        if republishes {
            let published = async {
                let message = request::publish(csi, pod, (&volume, volume_use), &spec, &features);
                let message = message.await?;
                Ok::<_, CsiError>(
                    call(TIMEOUT, message, |request| {
                        client.node_publish_volume(request)
                    })
                    .await?,
                )
            };
            if let Err(error) = published.await {
                let message = error.during("MountVolume.SetUp", &volume.name).to_string();
                csi.events.pod(pod, Kind::Warning, "FailedMount", message);
            }
        }
        expand::expand_if_pending(csi, pod, &volume, &driver, &features).await;
        // Each node must expand a shared volume, even if another node has marked it as resized.
        expand::expand_after_other_node(csi, pod, &volume, &driver, &features).await;
    }
    Ok(())
}

fn usage(stats: Stats) -> VolumeUsage {
    [Unit::Bytes, Unit::Inodes].map(|unit| {
        let found = stats.usage.iter().find(|usage| usage.unit() == unit)?;
        Some([found.total, found.available, found.used].map(|amount| amount.max(0).unsigned_abs()))
    })
}
