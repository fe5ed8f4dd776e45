//! Which images leave this machine when its image file system fills up, and taking them away.
//!
//! The decision is pure. Never an image that a container stands on or a pod of this node names, never one that came
//! with the machine's image directories. Follows pkg/kubelet/images/image_gc_manager.go.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_images::Image;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::machine::{self, Disk};
use crate::pod::observed::label;
use crate::pod::order;
use crate::spawn::blocking;

/// How often it is looked.
const PERIOD: Duration = Duration::from_secs(300);
/// An image stays at least this long after it came.
const MIN_AGE: SignedDuration = SignedDuration::from_secs(120);
/// Between attempts to free layers while the store is busy.
const RETRY: Duration = Duration::from_secs(5);

/// Percent of the image file system in use: above `high` images are taken away until it is `low`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageThresholds {
    pub high: u8,
    pub low: u8,
}

impl Default for ImageThresholds {
    fn default() -> Self {
        Self { high: 85, low: 80 }
    }
}

/// One image, as image garbage collection sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ImageRecord {
    id: String,
    size: u64,
    pinned: bool,
    in_use: bool,
    /// Absent: it was here, or was used, before this daemon began to look.
    first: Option<Timestamp>,
    used: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Plan {
    wanted: u64,
    /// In the order of their last use.
    images: Vec<String>,
    eligible: u64,
}

/// `None` while the file system is below the high threshold.
fn plan(
    disk: Disk,
    limits: ImageThresholds,
    mut images: Vec<ImageRecord>,
    now: Timestamp,
) -> Option<Plan> {
    let (total, free) = (i128::from(disk.total), i128::from(disk.free));
    if total <= 0 || 100 - free * 100 / total < i128::from(limits.high) {
        return None;
    }
    let wanted = total * (100 - i128::from(limits.low)) / 100 - free;
    let wanted = u64::try_from(wanted).unwrap_or(0);
    images.retain(|image| {
        let old = image
            .first
            .is_none_or(|at| now.duration_since(at) >= MIN_AGE);
        old && !image.pinned && !image.in_use
    });
    images.sort_by(|a, b| (a.used, a.first, &a.id).cmp(&(b.used, b.first, &b.id)));
    let mut plan = Plan {
        wanted,
        images: Vec::new(),
        eligible: 0,
    };
    for image in images {
        if plan.eligible >= wanted {
            break;
        }
        plan.eligible = plan.eligible.saturating_add(image.size);
        plan.images.push(image.id);
    }
    Some(plan)
}

/// When images came and when they were last used, as far as this daemon saw it.
#[derive(Default)]
struct Records {
    begun: bool,
    images: BTreeMap<String, (Option<Timestamp>, Option<Timestamp>)>,
}

impl Records {
    fn look(
        &mut self,
        found: &[Image],
        used: &dyn Fn(&Image) -> bool,
        pinned: &BTreeSet<String>,
        now: Timestamp,
    ) -> Vec<ImageRecord> {
        let first = self.begun.then_some(now);
        self.begun = true;
        self.images
            .retain(|id, _| found.iter().any(|image| image.id == *id));
        let one = |image: &Image| {
            let in_use = used(image);
            let record = self.images.entry(image.id.clone()).or_insert((first, None));
            if in_use {
                record.1 = Some(now);
            }
            ImageRecord {
                id: image.id.clone(),
                size: image.size,
                pinned: pinned.contains(&image.id),
                in_use,
                first: record.0,
                used: record.1,
            }
        };
        found.iter().map(one).collect()
    }
}

/// Shared by the periodic collection and the eviction manager.
#[derive(Default)]
pub(crate) struct Collector {
    /// Held for the whole of a collection.
    records: Mutex<Records>,
    /// An image has lost its names, and its layers are yet to be freed.
    removed: Arc<Notify>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RemovalError {
    #[error("the image is in use by a container or a pod of this node")]
    InUse,
    #[error("the image is pinned: first delete its archive from the node's image directory")]
    Pinned,
    #[error("the node does not know its pods yet, and so not which images they use")]
    PodsUnknown,
    #[error("{0}")]
    Failed(String),
}

impl Collector {
    /// Removes all names of one image, unless it is in use or pinned. Waits for no collection: [`keep`] frees the layers.
    pub async fn remove(&self, context: &NodeContext, image: Image) -> Result<(), RemovalError> {
        if !context.pods.are_known() {
            return Err(RemovalError::PodsUnknown);
        }
        let usage = Usage::read(context).await.map_err(RemovalError::Failed)?;
        if usage.named.contains(&image.id) {
            return Err(RemovalError::InUse);
        }
        let store = context.images.clone();
        let removed = self.removed.clone();
        // This runs to its end even if the call is cancelled.
        blocking(move || {
            if store.pinned().contains(&image.id) {
                return Err(RemovalError::Pinned);
            }
            let result =
                (image.references.iter()).try_for_each(|name| store.remove(name).map(drop));
            removed.notify_one();
            result.map_err(|error| RemovalError::Failed(error.to_string()))
        })
        .await
    }

    /// Never returns. Removals that come during one collection share the next.
    async fn free_removed(&self, context: &NodeContext) {
        loop {
            self.removed.notified().await;
            match self.free_layers(context).await {
                Ok(Some(freed)) => tracing::info!(freed, "layers of removed images freed"),
                Ok(None) => {
                    tokio::time::sleep(RETRY).await;
                    self.removed.notify_one();
                }
                Err(message) => tracing::warn!(message, "layers of removed images not freed"),
            }
        }
    }

    /// Bytes freed, or `None` if the store is busy. Layers that are mounted stay.
    async fn free_layers(&self, context: &NodeContext) -> Result<Option<u64>, String> {
        let _alone = self.records.lock().await;
        let usage = Usage::read(context).await?;
        let store = context.images.clone();
        blocking(move || store.try_gc(&usage.layers).map_err(|e| e.to_string())).await
    }

    /// Deletes every image that may be collected, however full the disk is.
    pub async fn delete_unused(&self, context: &NodeContext) {
        let everything = ImageThresholds { high: 0, low: 0 };
        if let Err(message) = once(context, &mut *self.records.lock().await, everything).await {
            tracing::warn!(message, "images not collected");
        }
    }
}

/// Until the daemon ends.
pub(crate) async fn keep(context: Arc<NodeContext>, collector: Arc<Collector>) {
    tokio::select! {
        () = collect_periodically(&context, &collector) => {}
        () = collector.free_removed(&context) => {}
    }
}

async fn collect_periodically(context: &NodeContext, collector: &Collector) {
    // Not at once: the pods of this node are not known yet.
    let mut tick = tokio::time::interval_at(Instant::now() + PERIOD, PERIOD);
    loop {
        tokio::select! {
            () = context.shutdown.cancelled() => return,
            _ = tick.tick() => {}
        }
        let store = context.images.clone();
        if let Err(error) = blocking(move || store.collect_leftovers()).await {
            tracing::warn!(%error, "leftovers of image pulls not collected");
        }
        let limits = context.config.image_thresholds;
        match once(context, &mut *collector.records.lock().await, limits).await {
            Ok(None) => {}
            Ok(Some(shortfall)) => {
                context
                    .events
                    .warn_node(&context.config.name, "FreeDiskSpaceFailed", shortfall)
            }
            Err(message) => {
                tracing::warn!(message, "images not collected");
                context
                    .events
                    .warn_node(&context.config.name, "ImageGCFailed", message);
            }
        }
    }
}

/// The layers that are mounted, and the IDs of the images that pods name or containers were started from.
struct Usage {
    layers: BTreeSet<PathBuf>,
    named: BTreeSet<String>,
}

impl Usage {
    async fn read(context: &NodeContext) -> Result<Self, String> {
        let containers = context.runtime.list().await.map_err(|e| e.to_string())?;
        let layers: BTreeSet<PathBuf> = containers
            .iter()
            .flat_map(|c| c.spec.lower.iter().cloned())
            .chain(context.pods.list().iter().flat_map(|view| {
                caravel_host::blocking(|| {
                    caravel_volumes::image::layers(&context.config.pod_dir(&view.uid))
                })
            }))
            .collect();
        let of_containers = containers
            .iter()
            .filter_map(|c| c.labels().get(label::IMAGE_ID));
        let names: BTreeSet<String> = context
            .pods
            .list()
            .iter()
            .flat_map(|view| names(&view.pod))
            .chain(of_containers.cloned())
            .collect();
        let store = context.images.clone();
        let id = move |name: &String| Some(store.get(name).ok()??.id);
        let named = blocking(move || names.iter().filter_map(id).collect()).await;
        Ok(Self { layers, named })
    }
}

/// Returns a message if less was freed than `limits` ask for.
async fn once(
    context: &NodeContext,
    records: &mut Records,
    limits: ImageThresholds,
) -> Result<Option<String>, String> {
    let usage = Usage::read(context).await?;
    let store = context.images.clone();
    let (found, pinned) = blocking(move || (store.list(), store.pinned())).await;
    let found = found.map_err(|e| e.to_string())?;
    let used = |image: &Image| {
        usage.named.contains(&image.id)
            || (image.layers.first()).is_some_and(|top| usage.layers.contains(top))
    };
    let seen = records.look(&found, &used, &pinned, caravel_api::time::local());
    let disk = caravel_host::blocking(|| machine::disk(&context.config.data_dir))
        .ok_or("the image file system cannot be read")?;
    let Some(plan) = plan(disk, limits, seen, caravel_api::time::local()) else {
        return Ok(None);
    };
    let references: Vec<String> = found
        .into_iter()
        .filter(|image| plan.images.contains(&image.id))
        .flat_map(|image| image.references)
        .collect();
    tracing::info!(wanted = plan.wanted, images = ?references, "the image file system is above its high threshold: images are taken away");
    let store = context.images.clone();
    let freed = blocking(move || {
        for reference in &references {
            store.remove(reference).map_err(|e| e.to_string())?;
        }
        store.gc(&usage.layers).map_err(|e| e.to_string())
    })
    .await?;
    tracing::info!(freed, "images taken away");
    Ok((freed < plan.wanted).then(|| format!(
        "Failed to garbage collect required amount of images. Attempted to free {} bytes, but only found {} bytes eligible to free.",
        plan.wanted, plan.eligible
    )))
}

/// What the pod's containers are or will be started from. An ended pod needs no image.
fn names(pod: &Pod) -> Vec<String> {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    if matches!(phase, Some("Succeeded" | "Failed")) {
        return Vec::new();
    }
    let containers = pod.spec.iter().flat_map(order::containers);
    let volumes = pod.spec.iter().flat_map(|it| it.volumes.iter().flatten());
    let of_volumes = volumes.filter_map(|it| it.image.as_ref()?.reference.clone());
    containers
        .filter_map(|(c, _)| c.image.clone())
        .chain(of_volumes)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    fn seen(id: &str, first: Option<i64>, used: Option<i64>) -> ImageRecord {
        ImageRecord {
            id: id.into(),
            size: 10,
            pinned: false,
            in_use: false,
            first: first.map(at),
            used: used.map(at),
        }
    }

    fn planned(free: i64, images: Vec<ImageRecord>) -> Option<Vec<String>> {
        let disk = Disk {
            total: 1000,
            free,
            ..Disk::default()
        };
        plan(disk, ImageThresholds::default(), images, at(1000)).map(|plan| plan.images)
    }

    #[test]
    fn thresholds() {
        let images = || {
            (0..9)
                .map(|n| seen(&n.to_string(), None, None))
                .collect::<Vec<_>>()
        };
        for (free, taken) in [
            (1000, None),
            (160, None),
            (159, Some(5)), // whole percents, as upstream counts
            (150, Some(5)),
            (145, Some(6)),
            (0, Some(9)),
        ] {
            assert_eq!(planned(free, images()).map(|i| i.len()), taken, "{free}");
        }
    }

    #[test]
    fn who_goes_first_and_who_never() {
        let mut pinned = seen("pinned", None, None);
        pinned.pinned = true;
        let mut in_use = seen("in use", None, Some(999));
        in_use.in_use = true;
        let images = vec![
            seen("used late", None, Some(900)),
            seen("young", Some(900), None),
            seen("came late", Some(500), None),
            in_use,
            seen("old", None, None),
            pinned,
            seen("used early", Some(100), Some(200)),
        ];
        let everything = ["old", "came late", "used early", "used late"];
        assert_eq!(planned(0, images.clone()).unwrap(), everything);
        assert_eq!(
            planned(150, images).unwrap().len(),
            4,
            "50 bytes are wanted and 40 are there"
        );
    }

    #[test]
    fn what_was_here_at_the_start_is_old() {
        let image = |id: &str| Image {
            id: id.into(),
            references: vec![],
            size: 1,
            config: Default::default(),
            layers: vec![],
        };
        let mut records = Records::default();
        let none = BTreeSet::new();
        let first = records.look(&[image("a")], &|_| false, &none, at(0));
        assert_eq!((first[0].first, first[0].used), (None, None));
        let second = records.look(&[image("a"), image("b")], &|i| i.id == "a", &none, at(5));
        assert_eq!((second[0].first, second[0].used), (None, Some(at(5))));
        assert_eq!((second[1].first, second[1].used), (Some(at(5)), None));
    }
}
