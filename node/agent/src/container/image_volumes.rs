//! A container's image volumes. They are pulled with its own image, so that a failure shows in its status and backs off.

use std::path::PathBuf;

use caravel_volumes::{KernelMounter, image};
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, Pod};
use parking_lot::Mutex;

use crate::context::NodeContext;
use crate::pod::plan::PullPolicy;
use crate::pod::steps::{self, NoImage, pod_directory};
use crate::spawn::blocking;

/// Containers that share a volume start at the same time.
static MOUNTING: Mutex<()> = Mutex::new(());

pub(crate) fn source<'a>(pod: &'a Pod, volume: &str) -> Option<&'a ImageVolumeSource> {
    let mut volumes = pod.spec.as_ref()?.volumes.iter().flatten();
    volumes.find(|it| it.name == volume)?.image.as_ref()
}

/// Pulls the images of the volumes that the pod has not mounted yet.
pub(crate) async fn pull(
    context: &NodeContext,
    pod: &Pod,
    container: &Container,
) -> Result<(), NoImage> {
    for mount in container.volume_mounts.iter().flatten() {
        if let Some(source) = source(pod, &mount.name)
            && image::mounted(
                &pod_directory(context, pod),
                &mount.name,
                &mut KernelMounter,
            )
            .is_none()
        {
            let reference = source.reference.as_deref().unwrap_or_default();
            let policy = PullPolicy::of(source.pull_policy.as_deref());
            steps::image(context, pod, &container.name, reference, policy).await?;
        }
    }
    Ok(())
}

/// Returns where the volume is mounted.
pub(crate) async fn mount(
    context: &NodeContext,
    pod: &Pod,
    volume: &str,
    source: &ImageVolumeSource,
) -> Result<PathBuf, String> {
    let (directory, volume) = (pod_directory(context, pod), volume.to_owned());
    let reference = source.reference.as_deref().unwrap_or_default();
    let lookup = context
        .verified_images
        .lookup(&context.images, pod, reference);
    blocking(move || {
        let _one = MOUNTING.lock();
        if let Some(path) = image::mounted(&directory, &volume, &mut KernelMounter) {
            return Ok(path);
        }
        let found = lookup().map_err(|error| error.to_string())?;
        let found = found.ok_or(format!(
            "the image of volume {volume:?} is no longer on this machine"
        ))?;
        image::mount(&directory, &volume, &found.layers, &mut KernelMounter)
            .map_err(|cause| cause.of(&volume).to_string())
    })
    .await
}
