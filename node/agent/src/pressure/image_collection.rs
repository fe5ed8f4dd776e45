//! Image garbage collection. Removing an image only deletes its names, and a second step frees the
//! layers that nothing uses any more. Images are removed in three ways:
//!
//! - Every five minutes, `collect_periodically` calls `collect` with the configured thresholds.
//!   `collect` does both steps.
//! - Under disk pressure, `delete_unused` calls `collect` with thresholds of zero.
//! - For a CRI client, `remove` deletes the names of one image. It then wakes the background task
//!   `free_layers_after_removals` for the second step.
//!
//! An image is *pinned*, and never removed, if `caravel image import` added it, or while its archive
//! is in the node's image directory.

use caravel_pod::status::is_terminal;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_host::spawn_blocking;
use caravel_images::{Image, Images, StoreError};
use caravel_node_state::events::Events;
use caravel_node_state::machine::MachineInfo;
use caravel_node_state::pods::Pods;
use caravel_runtime::{Runtime, RuntimeError};
use caravel_supervisor::{Component, busy};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::image_policy::{Records, plan};
use crate::config::ImageThresholds;
use crate::container::label;
use crate::pod::paths::PodPaths;
use crate::pod::plan::order;

const PERIOD: Duration = Duration::from_secs(300);
/// The delay between attempts to free layers while the store is busy.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct ImageCollector {
    pub node: String,
    pub thresholds: ImageThresholds,
    pub paths: PodPaths,
    pub runtime: Arc<dyn Runtime>,
    pub images: Arc<dyn Images>,
    pub machine: Arc<dyn MachineInfo>,
    pub pods: Pods,
    pub events: Events,
    pub state: Arc<CollectorState>,
}

/// The state that all clones of a collector share.
#[derive(Default)]
pub(crate) struct CollectorState {
    /// When each image was first seen and last used. The lock is held for the whole of a
    /// collection.
    records: Mutex<Records>,
    /// Whether a CRI client has ever removed an image. Every removal sends `true`, which wakes the
    /// task that frees layers.
    has_removed: watch::Sender<bool>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CollectionError {
    #[error("the image is in use by a container or a pod of this node")]
    InUse,
    #[error(
        "the image is pinned: use `caravel image remove`, or first delete its archive from the node's image directory"
    )]
    Pinned,
    #[error("the node does not know its pods yet, and so not which images they use")]
    PodsUnknown,
    #[error("the image file system cannot be read")]
    DiskUnreadable,
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The layers and images that are in use.
struct Usage {
    /// The layers that are mounted.
    layers: BTreeSet<PathBuf>,
    /// The IDs of the images that a pod's spec names, or that a container was started from.
    image_ids: BTreeSet<String>,
}

impl ImageCollector {
    /// Returns the collector as a supervised task. The node stays Ready if it fails.
    pub fn component(self) -> Component {
        Component::restarting("image-collection", self, Self::run).auxiliary()
    }

    async fn run(self) {
        tokio::select! {
            () = self.collect_periodically() => {}
            () = self.free_layers_after_removals() => {}
        }
    }

    /// Removes all names of one image, unless it is in use or pinned. The background task frees its
    /// layers later.
    pub async fn remove(&self, image: Image) -> Result<(), CollectionError> {
        if !self.pods.are_known() {
            return Err(CollectionError::PodsUnknown);
        }
        if self.usage().await?.image_ids.contains(&image.id) {
            return Err(CollectionError::InUse);
        }
        let store = self.images.clone();
        let state = self.state.clone();
        // This closure runs to completion even if the call is cancelled.
        spawn_blocking(move || {
            if store.pinned().contains(&image.id) {
                return Err(CollectionError::Pinned);
            }
            let result = image
                .references
                .iter()
                .try_for_each(|name| store.remove(name).map(drop));
            state.has_removed.send_replace(true);
            Ok(result?)
        })
        .await
    }

    /// Deletes every image that may be collected, however full the disk is.
    pub async fn delete_unused(&self) {
        if let Err(error) = self.collect(ImageThresholds { high: 0, low: 0 }).await {
            tracing::warn!(%error, "images not collected");
        }
    }

    /// Frees layers after each removal by a CRI client. Removals that arrive during one pass are
    /// handled together by the next.
    async fn free_layers_after_removals(&self) {
        let mut has_removed = self.state.has_removed.subscribe();
        // An image may have been removed before this task started or restarted.
        if *has_removed.borrow() {
            has_removed.mark_changed();
        }
        while has_removed.changed().await.is_ok() {
            match self.free_layers().await {
                Ok(Some(freed)) => tracing::info!(freed, "layers of removed images freed"),
                // The store is busy. Marking the channel as changed repeats this iteration.
                Ok(None) => {
                    tokio::time::sleep(RETRY).await;
                    has_removed.mark_changed();
                }
                Err(error) => tracing::warn!(%error, "layers of removed images not freed"),
            }
        }
    }

    /// Returns the bytes freed, or `None` if the store is busy. Layers that are mounted stay.
    async fn free_layers(&self) -> Result<Option<u64>, CollectionError> {
        // The supervisor reports a stall if this guard is held for too long.
        let _stall_guard = busy();
        let _guard = self.state.records.lock().await;
        let usage = self.usage().await?;
        let store = self.images.clone();
        Ok(spawn_blocking(move || store.try_gc(&usage.layers)).await?)
    }

    async fn collect_periodically(&self) {
        let node = &self.node;
        let mut tick = tokio::time::interval_at(Instant::now() + PERIOD, PERIOD);
        loop {
            tick.tick().await;
            let _stall_guard = busy();
            let store = self.images.clone();
            if let Err(error) = spawn_blocking(move || store.collect_leftovers()).await {
                tracing::warn!(%error, "leftovers of image pulls not collected");
            }
            match self.collect(self.thresholds).await {
                Ok(None) => {}
                Ok(Some(shortfall)) => {
                    self.events
                        .warn_node(node, "FreeDiskSpaceFailed", shortfall)
                }
                Err(error) => {
                    tracing::warn!(%error, "images not collected");
                    self.events
                        .warn_node(node, "ImageGCFailed", error.to_string());
                }
            }
        }
    }

    async fn usage(&self) -> Result<Usage, RuntimeError> {
        let containers = self.runtime.list().await?;
        // Collect the containers' overlay lower directories, and the layers of image volumes.
        let layers: BTreeSet<PathBuf> = containers
            .iter()
            .flat_map(|container| container.spec.lower.iter().cloned())
            .chain(self.pods.list().iter().flat_map(|view| {
                caravel_host::blocking(|| {
                    caravel_volumes::image::layers(&self.paths.directory_of(&view.uid))
                })
            }))
            .collect();
        // Collect the images that pods and containers refer to, and resolve them to IDs.
        let of_containers = containers
            .iter()
            .filter_map(|container| container.labels().get(label::IMAGE_ID));
        let references: BTreeSet<String> = self
            .pods
            .list()
            .iter()
            .flat_map(|view| image_references(&view.pod))
            .chain(of_containers.cloned())
            .collect();
        let store = self.images.clone();
        let id_of = move |reference: &String| match store.get(reference) {
            Ok(Some(image)) => Some(image.id),
            Ok(None) | Err(_) => None,
        };
        let image_ids = spawn_blocking(move || references.iter().filter_map(id_of).collect()).await;
        Ok(Usage { layers, image_ids })
    }

    /// Deletes unused images according to `thresholds`. Returns a warning message if too little
    /// could be freed.
    async fn collect(
        &self,
        thresholds: ImageThresholds,
    ) -> Result<Option<String>, CollectionError> {
        // A node that has booted without a server does not know which images its pods need.
        if !self.pods.are_known() {
            return Ok(None);
        }
        let mut records = self.state.records.lock().await;
        let usage = self.usage().await?;
        let store = self.images.clone();
        let (images, pinned) = spawn_blocking(move || (store.list(), store.pinned())).await;
        let images = images?;
        // An image is also in use if its top layer is mounted, as for an image volume.
        let is_used = |image: &Image| {
            usage.image_ids.contains(&image.id)
                || (image.layers.first()).is_some_and(|top| usage.layers.contains(top))
        };
        // Update the times of first sight and last use, from which `plan` chooses the images to
        // delete.
        let seen = records.observe(&images, &is_used, &pinned, caravel_api::time::local());
        let disk = caravel_host::blocking(|| self.machine.disk(self.paths.data_dir()))
            .ok_or(CollectionError::DiskUnreadable)?;
        let Some(removal) = plan(disk, thresholds, seen, caravel_api::time::local()) else {
            return Ok(None);
        };
        let references: Vec<String> = images
            .into_iter()
            .filter(|image| removal.images.contains(&image.id))
            .flat_map(|image| image.references)
            .collect();
        tracing::info!(wanted = removal.wanted, images = ?references, "the image file system is above its high threshold: removing unused images");
        let store = self.images.clone();
        let freed = spawn_blocking(move || {
            for reference in &references {
                store.remove(reference)?;
            }
            store.gc(&usage.layers)
        })
        .await?;
        tracing::info!(freed, "removed unused images");
        if freed >= removal.wanted {
            return Ok(None);
        }
        Ok(Some(format!(
            "Failed to garbage collect required amount of images. Attempted to free {} bytes, but only found {} bytes eligible to free.",
            removal.wanted, removal.eligible
        )))
    }
}

/// Returns the images of the pod's containers and volumes. A terminated pod needs no image.
fn image_references(pod: &Pod) -> Vec<String> {
    if is_terminal(pod) {
        return Vec::new();
    }
    let containers = pod.spec.iter().flat_map(order::containers);
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    let of_volumes = volumes.filter_map(|volume| volume.image.as_ref()?.reference.clone());
    containers
        .filter_map(|(container, _)| container.image.clone())
        .chain(of_volumes)
        .collect()
}
