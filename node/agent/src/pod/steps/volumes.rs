//! Sets up, refreshes and tears down a pod's volumes, and prepares their mounts for its containers.
//!
//! A volume's *objects* are the API objects that its content comes from, such as ConfigMaps and
//! Secrets.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_host::spawn_blocking;
use caravel_images::StoreError;
use caravel_node_state::events::{Events, Kind};
use caravel_pod::volumes::{restrict, used, used_with};
use caravel_volumes::{Cause, FetchedObjects, Mounter, VolumeError, image};
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, Pod};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::image::{ImageError, ImagePuller};
use crate::container::node_info::NodeInfo;
use crate::objects::cache::ObjectCache;
use crate::objects::claims::{self, Claims, ClaimsError};
use crate::pod::paths::PodPaths;
use crate::pod::plan::PullPolicy;

#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumesError {
    #[error(transparent)]
    Claims(#[from] ClaimsError),
    #[error("{}", Vec::from_iter(.0.iter().map(ToString::to_string)).join("; "))]
    SetUp(Vec<VolumeError>),
    #[error(transparent)]
    Image(#[from] StoreError),
    #[error("the image of volume {0:?} is no longer on this machine")]
    ImageRemoved(String),
}

#[derive(Clone)]
pub(crate) struct Volumes {
    paths: PodPaths,
    node: NodeInfo,
    mounter: Arc<dyn Mounter>,
    cache: Arc<ObjectCache>,
    claims: Claims,
    events: Events,
    /// Serializes image mounts, because containers that share an image volume start concurrently.
    mounting_image: Arc<Mutex<()>>,
}

impl Volumes {
    pub fn new(
        paths: PodPaths,
        node: NodeInfo,
        mounter: Arc<dyn Mounter>,
        cache: Arc<ObjectCache>,
        claims: Claims,
        events: Events,
    ) -> Self {
        Self {
            paths,
            node,
            mounter,
            cache,
            claims,
            events,
            mounting_image: Arc::default(),
        }
    }

    /// Sets up the volumes of the init and main containers, except images, and returns their paths
    /// by name.
    pub async fn set_up(&self, pod: &Arc<Pod>) -> Result<BTreeMap<String, PathBuf>, VolumesError> {
        // Containers must be able to restart during an API outage. So if the pod ran before the
        // daemon restarted, cache again the objects that its environment variables refer to.
        Box::pin(self.cache.recall_environments(pod)).await;
        let no_ephemeral_container = |_: &str| false;
        // `restrict` copies the pod with only the given volumes.
        let subset = Box::new(restrict(pod, used_with(pod, &no_ephemeral_container)));
        self.set_up_only(pod, subset).await
    }

    /// Sets up the volumes that only the ephemeral container `container` uses, and adds them to
    /// `volume_paths`. This is done when that container starts, and not with the pod's other
    /// volumes. An ephemeral container cannot be removed from its pod, so its broken volume would
    /// otherwise block the pod's other containers forever.
    pub async fn set_up_for_ephemeral(
        &self,
        pod: &Arc<Pod>,
        container: &str,
        volume_paths: &mut BTreeMap<String, PathBuf>,
    ) -> Result<(), VolumesError> {
        let needed = used_with(pod, &|name| name == container);
        let missing =
            Vec::from_iter(needed.filter(|volume| {
                volume.image.is_none() && !volume_paths.contains_key(&volume.name)
            }));
        if !missing.is_empty() {
            let added = self.set_up_only(pod, Box::new(restrict(pod, missing.into_iter())));
            volume_paths.extend(Box::pin(added).await?);
        }
        Ok(())
    }

    /// Fetches and watches the objects of all volumes that any of the pod's containers uses.
    async fn fetch_objects(&self, pod: &Pod) -> FetchedObjects {
        let in_use = Box::new(restrict(pod, used(pod)));
        self.cache.of_volumes(&in_use).await
    }

    /// Sets up the volumes of `subset`, which is a copy of `pod` with only some of its volumes.
    async fn set_up_only(
        &self,
        pod: &Arc<Pod>,
        subset: Box<Pod>,
    ) -> Result<BTreeMap<String, PathBuf>, VolumesError> {
        let mut objects = self.fetch_objects(pod).await;
        let acquired = self.claims.acquire(&subset, &mut objects).await;
        // `facts` are the node's values for the downward API.
        let facts = self.node.facts(&[]);
        let paths = self.paths.clone();
        let mounter = self.mounter.clone();
        let pod = pod.clone();
        spawn_blocking(move || {
            let directory = paths.directory(&pod);
            let result = acquired.map_err(VolumesError::from).and_then(|()| {
                // Correct the paths of local-path volumes if the node's data directory was moved.
                claims::follow_data_dir(&mut objects.claims, paths.data_dir(), &directory)
                    .map_err(|error| VolumesError::SetUp(vec![error]))?;
                caravel_volumes::setup(&directory, &subset, &objects, &facts, &*mounter)
                    .map_err(VolumesError::SetUp)
            });
            let has_skipped_volumes =
                result.is_err() || used(&pod).count() != used(&subset).count();
            if has_skipped_volumes {
                // Fetching the objects marked all volumes as up to date, even those that failed or
                // are not in `subset`. Refresh those now, or they would miss a change.
                caravel_volumes::refresh(&directory, &pod, &objects, &facts);
            }
            result
        })
        .await
    }

    /// Returns the notification that fires when an object of the pod's volumes changes.
    pub fn changes(&self, uid: &str) -> Arc<Notify> {
        self.cache.waker(uid)
    }

    /// Whether an object of the pod's volumes has changed since it was last fetched.
    pub fn are_stale(&self, uid: &str) -> bool {
        self.cache.stale(uid)
    }

    /// Whether a token or trust bundle is due for renewal.
    pub fn need_renewal(&self, uid: &str) -> bool {
        let renewal = self.cache.renewal(uid);
        renewal.is_some_and(|at| at <= caravel_api::time::local())
    }

    /// Updates the volumes whose files come from API objects, and returns a message for each that
    /// could not be updated.
    pub async fn refresh(&self, pod: &Arc<Pod>, ips: &[IpAddr]) -> Vec<String> {
        let objects = self.fetch_objects(pod).await;
        let directory = self.paths.directory(pod);
        let facts = self.node.facts(ips);
        let pod = pod.clone();
        let refresh = move || caravel_volumes::refresh(&directory, &pod, &objects, &facts);
        let errors = spawn_blocking(refresh).await;
        errors.iter().map(ToString::to_string).collect()
    }

    pub fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Unmounts the volumes, and deletes the pod's directory. The caller must have released the
    /// pod's volume claims.
    pub async fn tear_down(&self, pod: &Pod) -> std::io::Result<()> {
        let directory = self.paths.directory(pod);
        let mounter = self.mounter.clone();
        let result = spawn_blocking(move || caravel_volumes::teardown(&directory, &*mounter)).await;
        let warn = |message| {
            self.events
                .pod(pod, Kind::Warning, "FailedUnmount", message)
        };
        // A successful teardown returns the volumes whose last writes may not have been stored.
        let unflushed =
            result.inspect_err(|error| warn(format!("UnmountVolume failed: {error}")))?;
        for path in unflushed {
            let name = path.file_name().unwrap_or_default();
            warn(format!(
                "Volume {name:?} is detached from the pod, but its disk or server has not confirmed its last writes"
            ));
        }
        self.cache.forget(pod.metadata.uid());
        Ok(())
    }

    /// Bind-mounts `sub_path` of the volume at `source` for the container's mount number `index`,
    /// and returns the mount point.
    pub async fn mount_sub_path(
        &self,
        pod: &Pod,
        container: &str,
        index: usize,
        volume: &str,
        source: PathBuf,
        sub_path: String,
    ) -> Result<PathBuf, Cause> {
        let directory = self.paths.directory(pod);
        let mounter = self.mounter.clone();
        let container = container.to_owned();
        let volume = volume.to_owned();
        spawn_blocking(move || {
            caravel_volumes::sub_path(
                &directory, &volume, &source, &container, index, &sub_path, &*mounter,
            )
        })
        .await
    }

    /// Pulls the images of the container's image volumes that are not mounted yet. This happens
    /// together with the pull of the container's own image, so that a failure shows in the
    /// container's status and is retried with the same back-off.
    pub async fn pull_images(
        &self,
        images: &ImagePuller,
        pod: &Pod,
        container: &Container,
    ) -> Result<(), ImageError> {
        for mount in container.volume_mounts.iter().flatten() {
            if let Some(source) = image_source(pod, &mount.name)
                && image::mounted(&self.paths.directory(pod), &mount.name, &*self.mounter).is_none()
            {
                let reference = source.reference.as_deref().unwrap_or_default();
                let policy = PullPolicy::of(source.pull_policy.as_deref());
                images
                    .ensure(pod, &container.name, reference, policy)
                    .await?;
            }
        }
        Ok(())
    }

    /// Mounts an image volume, and returns the mount point.
    pub async fn mount_image(
        &self,
        images: &ImagePuller,
        pod: &Pod,
        volume: &str,
        source: &ImageVolumeSource,
    ) -> Result<PathBuf, VolumesError> {
        let directory = self.paths.directory(pod);
        let mounter = self.mounter.clone();
        let mounting = self.mounting_image.clone();
        let volume = volume.to_owned();
        let lookup = images.lookup(pod, source.reference.as_deref().unwrap_or_default());
        spawn_blocking(move || {
            let _guard = mounting.lock();
            if let Some(path) = image::mounted(&directory, &volume, &*mounter) {
                return Ok(path);
            }
            let found = lookup()?.ok_or_else(|| VolumesError::ImageRemoved(volume.clone()))?;
            image::mount(&directory, &volume, &found.layers, &*mounter)
                .map_err(|cause| VolumesError::SetUp(vec![cause.of(&volume)]))
        })
        .await
    }
}

pub(crate) fn image_source<'a>(pod: &'a Pod, name: &str) -> Option<&'a ImageVolumeSource> {
    let mut volumes = pod.spec.as_ref()?.volumes.iter().flatten();
    volumes.find(|volume| volume.name == name)?.image.as_ref()
}
