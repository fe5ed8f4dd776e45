//! Stages and publishes a pod's CSI volumes.
//!
//! A CSI driver *stages* a volume once on each node, by mounting it at a staging path. It then
//! *publishes* the volume for each pod, at that pod's *target* path.
//!
//! `Csi` is the node's manager of CSI volumes. It saves a `VolumeUse` on disk for each pod and
//! volume, which says how far the volume's setup has come.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use caravel_api::ObjectMetaExt;
use caravel_host::spawn_blocking;
use caravel_kubelet::csi::{Publish, Stage};
use caravel_pod::shared_fs::DRIVER as SHARED_FS_DRIVER;
use caravel_volumes::{FetchedObjects, KernelMounter, Mounter as _};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::CSIDriverSpec;

use super::client::{Driver, TIMEOUT};
use super::error::CsiError;
use super::volume::{self, Volume};
use super::{Csi, driver};
use super::{VolumeUse, attachment, expand, fs_group, request, shared};
use crate::socket::call;

impl Csi {
    /// Stages and publishes the pod's CSI volumes, and returns their paths by name. For a volume
    /// that is already set up, neither its driver nor its claim is consulted.
    pub async fn publish(
        &self,
        pod: &Pod,
        objects: &FetchedObjects,
    ) -> Result<BTreeMap<String, PathBuf>, CsiError> {
        let uid = pod.metadata.uid();
        // Start with the volumes that are already set up.
        let mut paths = BTreeMap::new();
        for (target, volume_use) in self.uses_of(uid) {
            if is_usable(self, &target, &volume_use) {
                paths.extend(
                    volume_use
                        .names
                        .into_iter()
                        .map(|name| (name, target.clone())),
                );
            }
        }
        let missing = volume::of_pod(pod, objects, |name| !paths.contains_key(name))?;
        // An inline volume that is named like a PersistentVolume would get the same target path.
        let mut targets = BTreeSet::from_iter(paths.values().cloned());
        for volume in &missing {
            if !targets.insert(volume.target_path(&self.settings.kubelet_dir, uid)) {
                return Err(CsiError::NameCollision(volume.name.clone()));
            }
        }
        // Wait for all calls even if one fails. Cancelling a call would release its volume's lock
        // while the driver is still working.
        let results = futures::future::join_all(
            missing
                .iter()
                .map(|volume| set_up_volume(self, pod, volume)),
        )
        .await;
        for (volume, result) in missing.iter().zip(results) {
            let target = result?;
            paths.extend(
                volume
                    .names
                    .iter()
                    .map(|name| (name.clone(), target.clone())),
            );
        }
        Ok(paths)
    }
}

/// Whether the volume is ready and still mounted. Mounts can vanish without a reboot, and a
/// container would then write to the node's own disk.
fn is_usable(csi: &Csi, target: &Path, volume_use: &VolumeUse) -> bool {
    // The built-in shared file system has no CSI driver process. `shared` handles its volumes.
    if volume_use.driver == SHARED_FS_DRIVER {
        return csi.is_ready(volume_use) && shared::is_usable(csi, target);
    }
    // A driver need not mount anything, so a mount is required only if the setup ended with one.
    csi.is_ready(volume_use) && (!volume_use.mounted || is_mounted(target))
}

/// Whether anything is mounted at or below `path`. Returns true if the mount table cannot be read.
fn is_mounted(path: &Path) -> bool {
    !caravel_host::blocking(|| KernelMounter.mount_points_below(path))
        .is_ok_and(|mounts| mounts.is_empty())
}

/// Attaches, stages and publishes one volume. An error names the step that failed, in the kubelet's
/// words.
///
/// 1. Check that the driver supports the volume's mode, persistent or inline.
/// 2. Save the use, and wait until the volume is attached.
/// 3. Take the volume's lock for the remaining steps, and build the driver's request.
/// 4. Stage the volume, which is done once per node, and publish it for this pod.
/// 5. Apply `fsGroup` and a pending expansion, and save the volume as ready.
async fn set_up_volume(csi: &Csi, pod: &Pod, volume: &Volume) -> Result<PathBuf, CsiError> {
    let during =
        |operation: &'static str| move |error: CsiError| error.during(operation, &volume.name);
    let set_up_failed = during("MountVolume.SetUp");
    let (uid, source) = (pod.metadata.uid(), &volume.source);
    if source.driver == SHARED_FS_DRIVER {
        return shared::set_up(csi, pod, volume)
            .await
            .map_err(set_up_failed);
    }
    // Step 1.
    let spec = request::driver_spec(csi, &source.driver).await;
    let spec = spec.map_err(set_up_failed)?;
    check_lifecycle_mode(volume, &spec).map_err(set_up_failed)?;
    // Only a volume from a PersistentVolumeClaim (`claimed`) is attached, never an inline one.
    let needs_attaching = volume.claimed.is_some() && spec.attach_required != Some(false);
    let target = volume.target_path(&csi.settings.kubelet_dir, uid);
    let mut volume_use = VolumeUse {
        driver: source.driver.clone(),
        handle: source.volume_handle.clone(),
        names: volume.names.clone(),
        // `attached` means that the volume is to be listed in the Node's `volumesInUse`.
        attached: needs_attaching,
        ..VolumeUse::default()
    };
    let lock_name = volume_use.unique_name();
    // Call this only under the volume's lock, because another pod's teardown can change this pod's
    // `VolumeUse`. If that pod shares the volume, it leaves the volume staged, and sets `staged`
    // here so that this pod unstages it later.
    let read_saved_use = || {
        let mut pod_uses = csi.uses_of(uid);
        pod_uses.remove(&target)
    };
    // Step 2. Save the use before waiting, so that the Node's `volumesInUse` lists the volume.
    if needs_attaching {
        let guard = csi.locks.lock(&lock_name).await;
        if read_saved_use().is_none() {
            (csi.save_use(uid, &target, &volume_use).await).map_err(set_up_failed)?;
        }
        drop(guard);
        (attachment::wait(csi, uid, &volume_use).await)
            .map_err(during("MountVolume.WaitForAttach"))?;
    }
    // Step 3.
    let driver = driver::find(csi, &source.driver)
        .await
        .map_err(set_up_failed)?;
    let _guard = csi.locks.lock(&lock_name).await;
    if let Some(saved) = read_saved_use() {
        // Keep what an earlier attempt may have done, so that the teardown undoes it.
        volume_use.staged = saved.staged;
        volume_use.published = saved.published;
    }
    volume_use.size = expand::applied_size(csi, volume).or_else(|| expand::capacity(volume));
    let features = driver
        .features()
        .await
        .map_err(|error| set_up_failed(error.into()))?;
    let publish_request = request::publish(csi, pod, (volume, &volume_use), &spec, &features).await;
    let publish_request = publish_request.map_err(set_up_failed)?;
    let mut setup = VolumeSetup {
        csi,
        driver: &driver,
        uid,
        target: &target,
        volume_use,
    };
    // Step 4.
    (setup.stage(volume, &publish_request).await).map_err(during("MountVolume.MountDevice"))?;
    setup
        .publish(volume, publish_request)
        .await
        .map_err(set_up_failed)?;
    // Step 5.
    let policy = spec.fs_group_policy.as_deref();
    if volume.needs_fs_group(&features, policy) {
        // Applying `fsGroup` fails on NFS servers that squash root. The pod starts anyway.
        let _ = fs_group::apply(csi, pod, volume, &target).await;
    }
    setup.volume_use.mounted = is_mounted(&target);
    expand::expand_if_pending(csi, pod, volume, &driver, &features).await;
    setup.volume_use.size = expand::applied_size(csi, volume);
    // The volume counts as ready until the next reboot.
    setup.volume_use.ready_in = Some(csi.settings.boot_id.clone());
    setup.save().await.map_err(set_up_failed)?;
    Ok(target)
}

fn lifecycle_mode(volume: &Volume) -> &'static str {
    if volume.claimed.is_some() {
        "Persistent"
    } else {
        "Ephemeral"
    }
}

fn check_lifecycle_mode(volume: &Volume, spec: &CSIDriverSpec) -> Result<(), CsiError> {
    let mode = lifecycle_mode(volume);
    let driver = &volume.source.driver;
    match &spec.volume_lifecycle_modes {
        Some(modes) if modes.iter().any(|supported| supported == mode) => Ok(()),
        Some(modes) => Err(CsiError::UnsupportedMode {
            mode,
            driver: driver.clone(),
            modes: modes.clone(),
        }),
        // Without a CSIDriver that lists its modes, a driver supports only persistent volumes.
        None if mode == "Persistent" => Ok(()),
        None => Err(CsiError::NoCsiDriver(driver.clone())),
    }
}

/// Stages and publishes one volume. Each step is saved as done before the driver is called, so that
/// the teardown also undoes a step that was interrupted. That mark is cleared only if the step
/// certainly had no effect, which is not known after a timeout.
struct VolumeSetup<'a> {
    csi: &'a Csi,
    driver: &'a Driver,
    uid: &'a str,
    target: &'a Path,
    volume_use: VolumeUse,
}

impl VolumeSetup<'_> {
    async fn save(&self) -> Result<(), CsiError> {
        (self.csi.save_use(self.uid, self.target, &self.volume_use)).await
    }

    fn is_staged_for_another_pod(&self) -> bool {
        let uses = self.csi.uses.lock();
        let mut all = uses.values().flatten();
        all.any(|(target, other)| {
            other.staged == self.volume_use.staged && is_usable(self.csi, target, other)
        })
    }

    /// Stages the volume, unless another pod has. The request is derived from `publish`, the
    /// request that will publish the volume.
    async fn stage(&mut self, volume: &Volume, publish: &Publish) -> Result<(), CsiError> {
        // The path is empty for an inline volume, and for a driver that does not stage.
        if publish.staging_path.is_empty() {
            return Ok(());
        }
        let staging_path = PathBuf::from(&publish.staging_path);
        let secrets = volume.source.node_stage_secret_ref.as_ref();
        let secrets = request::secrets(self.csi, secrets).await?;
        let previously_staged = self.volume_use.staged.replace(staging_path.clone());
        self.save().await?;
        if self.is_staged_for_another_pod() {
            return Ok(());
        }
        create_directory(staging_path.clone()).await?;
        let message = Stage {
            volume_id: publish.volume_id.clone(),
            publish_context: publish.publish_context.clone(),
            staging_path: publish.staging_path.clone(),
            access: publish.access.clone(),
            secrets,
            volume_context: volume.source.volume_attributes.clone().unwrap_or_default(),
        };
        let mut client = self.driver.client();
        let result = call(TIMEOUT, message, |request| {
            client.node_stage_volume(request)
        })
        .await;
        let is_certainly_not_staged = previously_staged.is_none()
            && result.as_ref().is_err_and(|error| error.is_final())
            && !is_mounted(&staging_path);
        if is_certainly_not_staged {
            self.volume_use.staged = None;
            self.save().await?;
            let _ = super::unpublish::remove(staging_path).await;
        }
        Ok(result.map(drop)?)
    }

    async fn publish(&mut self, volume: &Volume, message: Publish) -> Result<(), CsiError> {
        let was_published = std::mem::replace(&mut self.volume_use.published, true);
        self.save().await?;
        let parent = self.target.parent().unwrap_or(self.target);
        create_directory(parent.to_owned()).await?;
        if !volume.is_block {
            // Some drivers and backup tools read the kubelet's description of a volume.
            let data = serde_json::json!({
                "specVolID": volume.name, "volumeHandle": self.volume_use.handle, "driverName": self.volume_use.driver,
                "nodeName": self.csi.settings.node_name,
                "volumeLifecycleMode": lifecycle_mode(volume),
            });
            let _ = tokio::fs::write(parent.join("vol_data.json"), data.to_string()).await;
        }
        let mut client = self.driver.client();
        let result = call(TIMEOUT, message, |request| {
            client.node_publish_volume(request)
        })
        .await;
        let is_certainly_not_published = !was_published
            && result.as_ref().is_err_and(|error| error.is_final())
            && !is_mounted(self.target);
        if is_certainly_not_published {
            self.volume_use.published = false;
            self.save().await?;
        }
        result?;
        let target = self.target.to_owned();
        match spawn_blocking(move || target.try_exists()).await {
            Ok(false) => Err(CsiError::TargetMissing),
            _ => Ok(()),
        }
    }
}

async fn create_directory(path: PathBuf) -> Result<(), CsiError> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o750);
    spawn_blocking(move || match builder.create(&path) {
        // The path may be a broken mount, which the driver must repair.
        Err(source) if source.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(CsiError::CreateDirectory { path, source })
        }
        _ => Ok(()),
    })
    .await
}
