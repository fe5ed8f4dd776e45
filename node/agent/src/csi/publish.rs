//! Stages and publishes a pod's CSI volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::csi::{Publish, Stage};
use caravel_volumes::{KernelMounter, Mounter as _, Objects};
use k8s_openapi::api::core::v1::Pod;

use super::client::{Driver, TIMEOUT};
use super::driver;
use super::volume::{self, Volume};
use super::{Use, attachment, expand, request};
use crate::context::NodeContext;
use crate::plugins::socket::call;
use crate::spawn::blocking;
use crate::status::events::Kind;

/// Returns each volume's path by its name in the pod. A volume that is ready needs neither its driver nor its claim again.
pub(crate) async fn all(
    context: &NodeContext,
    pod: &Arc<Pod>,
    objects: &Objects,
) -> Result<BTreeMap<String, PathBuf>, String> {
    let uid = pod.metadata.uid();
    let mut paths = BTreeMap::new();
    for (target, used) in context.csi.uses_of(uid) {
        if is_usable(context, &target, &used) {
            paths.extend(used.names.into_iter().map(|name| (name, target.clone())));
        }
    }
    let missing = volume::of_pod(pod, objects, |name| !paths.contains_key(name));
    let missing = missing.map_err(|it| it.to_string())?;
    let mut targets = BTreeSet::from_iter(paths.values().cloned());
    for volume in &missing {
        if !targets.insert(volume.target_path(&context.config.kubelet_dir, uid)) {
            let name = &volume.name;
            return Err(format!(
                "the inline volume {name:?} has the name of one of the pod's PersistentVolumes"
            ));
        }
    }
    // No call is cancelled: that would release its volume's lock while the driver still works.
    let results = futures::future::join_all(missing.iter().map(|it| one(context, pod, it))).await;
    for (volume, result) in missing.iter().zip(results) {
        let target = result
            .map_err(|(step, why)| format!("{step} failed for volume {:?} : {why}", volume.name))?;
        paths.extend(volume.names.iter().map(|it| (it.clone(), target.clone())));
    }
    Ok(paths)
}

pub(super) fn is_ready(context: &NodeContext, used: &Use) -> bool {
    used.ready_in.as_ref() == Some(&context.machine.boot_id)
}

/// Mounts can vanish without a reboot, and a container would then write to the node's own disk.
fn is_usable(context: &NodeContext, target: &Path, used: &Use) -> bool {
    is_ready(context, used) && (!used.mounted || is_mounted(target))
}

/// Not on the shared thread pool: the volume's server may be dead.
async fn apply_fs_group(target: &Path, pod: &Pod) -> std::io::Result<()> {
    loop {
        let (path, pod) = (target.to_owned(), pod.clone());
        let apply = move || caravel_volumes::apply_fs_group(&path, &pod);
        match caravel_volumes::detached(caravel_volumes::Operation::FsGroup, target, apply).await {
            Some(result) => return result,
            None => tokio::time::sleep(std::time::Duration::from_secs(1)).await,
        }
    }
}

/// Also true if the mount table cannot be read.
fn is_mounted(path: &Path) -> bool {
    !caravel_host::blocking(|| KernelMounter.below(path)).is_ok_and(|it| it.is_empty())
}

/// The error names the step as the kubelet does.
async fn one(
    context: &NodeContext,
    pod: &Arc<Pod>,
    volume: &Volume,
) -> Result<PathBuf, (&'static str, String)> {
    let at = |step| move |why: String| (step, why);
    let set_up = at("MountVolume.SetUp");
    let (uid, source) = (pod.metadata.uid(), &volume.source);
    let settings = request::settings(context, &source.driver).await;
    let settings = settings.map_err(set_up)?;
    let mode = volume
        .claimed
        .as_ref()
        .map_or("Ephemeral", |_| "Persistent");
    let modes = (settings.volume_lifecycle_modes.clone()).unwrap_or(vec!["Persistent".into()]);
    if !modes.iter().any(|it| it == mode) {
        let driver = &source.driver;
        if settings.volume_lifecycle_modes.is_none() {
            return Err(set_up(format!(
                "an inline volume needs a CSIDriver {driver:?} that lists the mode {mode:?}"
            )));
        }
        return Err(set_up(format!(
            "volume mode {mode:?} not supported by driver {driver} (only supports {modes:?})"
        )));
    }
    let target = volume.target_path(&context.config.kubelet_dir, uid);
    let mut used = Use {
        driver: source.driver.clone(),
        handle: source.volume_handle.clone(),
        names: volume.names.clone(),
        attached: volume.claimed.is_some() && settings.attach_required != Some(false),
        ..Use::default()
    };
    let name = used.unique_name();
    // Another pod's clean-up may have handed its staging over to this use, so the record is read under the lock.
    let recorded = || context.csi.uses_of(uid).remove(&target);
    if used.attached {
        let turn = context.csi.volumes.lock(&name).await;
        if recorded().is_none() {
            (context.csi.record(uid, &target, &used).await).map_err(set_up)?;
        }
        drop(turn);
        (attachment::wait(context, uid, &used).await).map_err(at("MountVolume.WaitForAttach"))?;
    }
    let driver = driver::find(context, &source.driver)
        .await
        .map_err(set_up)?;
    let _turn = context.csi.volumes.lock(&name).await;
    if let Some(old) = recorded() {
        (used.staged, used.published) = (old.staged, old.published);
    }
    let features = driver.features().await.map_err(|it| set_up(it.into()))?;
    let message = request::publish(context, pod, (volume, &used), &settings, &features).await;
    let message = message.map_err(set_up)?;
    let mut progress = Progress {
        context,
        driver: &driver,
        uid,
        target: &target,
        used,
    };
    (progress.stage(volume, &message).await).map_err(at("MountVolume.MountDevice"))?;
    progress.publish(volume, message).await.map_err(set_up)?;
    let policy = settings.fs_group_policy.as_deref();
    if request::fs_group(pod).is_some() && volume.gets_group(&features, policy) {
        // As in the kubelet, the pod starts anyway: NFS servers that squash root refuse this.
        if let Err(error) = apply_fs_group(&target, pod).await {
            let message = format!("applyFSGroup failed for volume {:?}: {error}", volume.name);
            (context.events).pod(pod, Kind::Warning, "FailedFSGroup", message);
        }
    }
    progress.used.mounted = is_mounted(&target);
    expand::if_pending(context, pod, volume, &driver, &features).await;
    progress.used.ready_in = Some(context.machine.boot_id.clone());
    progress.save().await.map_err(set_up)?;
    Ok(target)
}

/// A step is recorded before its call, and taken back only if the driver has failed for good and mounted nothing.
struct Progress<'a> {
    context: &'a NodeContext,
    driver: &'a Driver,
    uid: &'a str,
    target: &'a Path,
    used: Use,
}

impl Progress<'_> {
    async fn save(&self) -> Result<(), String> {
        (self.context.csi.record(self.uid, self.target, &self.used)).await
    }

    fn is_staged_for_another(&self) -> bool {
        let uses = self.context.csi.uses.lock();
        let mut all = uses.values().flatten();
        all.any(|(target, it)| it.staged == self.used.staged && is_usable(self.context, target, it))
    }

    async fn stage(&mut self, volume: &Volume, publish: &Publish) -> Result<(), String> {
        if publish.staging_path.is_empty() {
            return Ok(());
        }
        let path = PathBuf::from(&publish.staging_path);
        let secrets = volume.source.node_stage_secret_ref.as_ref();
        let secrets = request::secrets(self.context, secrets).await?;
        let before = self.used.staged.replace(path.clone());
        self.save().await?;
        if self.is_staged_for_another() {
            return Ok(());
        }
        create(path.clone()).await?;
        let message = Stage {
            volume_id: publish.volume_id.clone(),
            publish_context: publish.publish_context.clone(),
            staging_path: publish.staging_path.clone(),
            access: publish.access.clone(),
            secrets,
            volume_context: volume.source.volume_attributes.clone().unwrap_or_default(),
        };
        let mut client = self.driver.client();
        let result = call(TIMEOUT, message, |it| client.node_stage_volume(it)).await;
        if before.is_none() && result.as_ref().is_err_and(|it| it.is_final()) && !is_mounted(&path)
        {
            self.used.staged = None;
            self.save().await?;
            let _ = super::unpublish::remove(path).await;
        }
        Ok(result.map(drop)?)
    }

    async fn publish(&mut self, volume: &Volume, message: Publish) -> Result<(), String> {
        let before = std::mem::replace(&mut self.used.published, true);
        self.save().await?;
        let parent = self.target.parent().unwrap_or(self.target);
        create(parent.to_owned()).await?;
        if !volume.is_block {
            // Some drivers and backup tools read the kubelet's description of a volume.
            let data = serde_json::json!({
                "specVolID": volume.name, "volumeHandle": self.used.handle, "driverName": self.used.driver,
                "nodeName": self.context.config.name,
                "volumeLifecycleMode": volume.claimed.as_ref().map_or("Ephemeral", |_| "Persistent"),
            });
            let _ = tokio::fs::write(parent.join("vol_data.json"), data.to_string()).await;
        }
        let mut client = self.driver.client();
        let result = call(TIMEOUT, message, |it| client.node_publish_volume(it)).await;
        if !before && result.as_ref().is_err_and(|it| it.is_final()) && !is_mounted(self.target) {
            self.used.published = false;
            self.save().await?;
        }
        result?;
        let target = self.target.to_owned();
        match blocking(move || target.try_exists()).await {
            Ok(false) => Err("the driver reported success, but its target path is missing".into()),
            _ => Ok(()),
        }
    }
}

async fn create(path: PathBuf) -> Result<(), String> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o750);
    blocking(move || match builder.create(&path) {
        // A broken mount is the driver's to repair.
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(format!("create {}: {error}", path.display()))
        }
        _ => Ok(()),
    })
    .await
}
