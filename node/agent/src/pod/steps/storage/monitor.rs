//! Checks a running pod's PersistentVolumeClaims and NFS volumes every 10 s. For each volume,
//! `Monitor::check` finds the first of these problems, and `Monitor::run` reports it in an Event:
//!
//! 1. The node or a container cannot read the volume.
//! 2. The volume is full, or exceeds its claim's size. The pod is evicted for that only once
//!    the disk runs low.
//! 3. The mount lacks something that its options request, such as `nosuid` or file locking.
//!
//! Calls that could hang on a volume run on their own thread, through `detached`. That function
//! yields `None` while an earlier call for the same path is still running.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::Quantity;
use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY, annotation, claim_of};
use caravel_node_plugins::claims::{self, ClaimError};
use caravel_node_state::events::Kind;
use caravel_node_state::pods::PodView;
use caravel_volumes::health::{self, ContainerMount, Health};
use caravel_volumes::space::{Amounts, Space};
use caravel_volumes::{Operation, detached, missing_guarantees, probe, shared};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::StorageMonitor;
use super::mounts::{self, LostMount, PreviouslyLost};

const PERIOD: Duration = Duration::from_secs(10);
const NOT_RESPONDING: &str = "VolumeNotResponding";
/// The minimum time between two *counts* of a volume. A count walks the files of a local-path
/// volume without a quota, to add up their sizes.
const COUNT_PERIOD: Duration = Duration::from_secs(30);
/// Counting may take at most `1 / COUNT_SHARE` of the time. For example, a count that takes 2 s is
/// repeated 100 s after it began.
const COUNT_SHARE: u32 = 50;
/// Only one volume on the node is counted at a time. A count that takes longer than this continues,
/// but no longer delays the counts of other volumes.
const MAX_EXCLUSIVE_COUNT: Duration = Duration::from_secs(60);
/// How often a lasting problem is reported again, so that its Event does not expire.
const EVENT_REPEAT_PERIOD: Duration = Duration::from_secs(1800);
/// A volume counts as full with this many bytes left, because file systems refuse writes a little
/// before the last block.
const FULL_MARGIN_BYTES: u64 = 1 << 20;

/// An Event's reason, and the part of its message that follows the volume's name.
type Problem = (&'static str, String);

/// Monitors the pod's claims and NFS volumes. Returns when the pod has terminated, or if it has no
/// such volume. The containers that need a restart are sent to `lost`.
pub(super) async fn watch(storage: &StorageMonitor, pod: &Pod, lost: &mpsc::Sender<LostMount>) {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    let watched =
        volumes.filter(|volume| volume.nfs.is_some() || claim_of(&pod.metadata, volume).is_some());
    let each = watched.map(|volume| {
        let monitor = Monitor {
            storage,
            pod,
            volume,
            lost,
            previously_lost: PreviouslyLost::default(),
            checked_device: None,
            missing_guarantees: None,
            last_count: None,
            next_count: Instant::now(),
        };
        monitor.run()
    });
    futures::future::join_all(each).await;
}

/// The usage of a local-path volume without a quota. The kernel reports the whole disk's statistics
/// for such a volume, so its usage is counted by walking its files.
struct Count {
    path: PathBuf,
    size_bytes: u64,
    used_bytes: u64,
}

struct Monitor<'a> {
    storage: &'a StorageMonitor,
    pod: &'a Pod,
    volume: &'a Volume,
    lost: &'a mpsc::Sender<LostMount>,
    /// The containers whose mounts were stale at the last check.
    previously_lost: PreviouslyLost,
    /// The device number of the mount whose options were last checked.
    checked_device: Option<u64>,
    /// The guarantees that this mount lacks, as a phrase for the Event.
    missing_guarantees: Option<String>,
    last_count: Option<Count>,
    next_count: Instant,
}

impl Monitor<'_> {
    /// Checks one volume until the pod has terminated.
    async fn run(mut self) {
        let mut reported: Option<(Problem, Instant)> = None;
        loop {
            sleep(PERIOD).await;
            let Some(uid) = &self.pod.metadata.uid else {
                return;
            };
            let Some(view) = self.storage.pods.by_uid(uid) else {
                return;
            };
            // `cleaned` means that the pod's volumes have been released.
            if !caravel_pod::status::is_active(&view.pod) || view.cleaned {
                return;
            }
            // `runs` means that one of the pod's containers is running or starting.
            let is_unmounting = view.pod.metadata.deletion_timestamp.is_some() && !view.runs;
            let path = view.volumes.get(&self.volume.name);
            // Skip a volume that is not set up yet, or is about to be unmounted.
            let Some(path) = path.filter(|_| !is_unmounting) else {
                continue;
            };
            let Some((reason, what)) = Box::pin(self.check(&view, path)).await else {
                reported = None;
                continue;
            };
            // A problem is new if its reason has changed. The text is compared only for
            // `NOT_RESPONDING`, because the other texts contain amounts that keep changing.
            let is_new = |(last_reason, last_what): &Problem| {
                *last_reason != reason || (reason == NOT_RESPONDING && *last_what != what)
            };
            if reported
                .as_ref()
                .is_none_or(|(last, at)| is_new(last) || at.elapsed() > EVENT_REPEAT_PERIOD)
            {
                let message = format!("Volume {:?} {what}", self.volume.name);
                (self.storage.events).pod(self.pod, Kind::Warning, reason, message);
                reported = Some(((reason, what), Instant::now()));
            }
        }
    }

    async fn check(&mut self, view: &PodView, path: &Path) -> Option<Problem> {
        let runtime = &*self.storage.runtime;
        let (containers, mounts) = mounts::of_volume(runtime, view, &self.volume.name).await;
        let health = self.read(path, mounts).await;
        let states = Vec::from_iter(containers.into_iter().zip(health.mounts));
        // Restart the containers whose mounts are stale, so that they get the node's new mount.
        // That helps only with a *shared* volume, a network file system that the node itself
        // remounts.
        if shared::is_target(path) {
            // These containers' mounts were stale in both this check and the previous check.
            for holder in self.previously_lost.confirm(&states) {
                let volume = self.volume.name.clone();
                let _ = self.lost.send(LostMount { holder, volume }).await;
            }
        }
        let space = match health.space {
            Ok(space) => Some(space),
            // A volume that is not a directory has no free space to check.
            Err(error) if error.kind() == ErrorKind::NotADirectory => None,
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                let what = "does not respond: check its server or disk";
                return Some((NOT_RESPONDING, what.into()));
            }
            Err(error) => return Some((NOT_RESPONDING, format!("fails: {error}"))),
        };
        // The node can read the volume, but a container may be unable to.
        if let Some(what) = mounts::describe(&states) {
            return Some((NOT_RESPONDING, what));
        }
        let space = space?;
        // The options are compared once for each mount, which its device number identifies.
        if self.checked_device != Some(space.device) {
            self.check_mount_options(path, space.device).await;
        }
        if is_local(path) && Instant::now() >= self.next_count {
            self.next_count = Instant::now() + COUNT_PERIOD;
            self.count(path, &space).await;
        }
        let counted = self
            .last_count
            .as_ref()
            .map(|count| (count.size_bytes, count.used_bytes));
        problem(&space, counted).or_else(|| {
            let what = format!("is mounted without {}", self.missing_guarantees.as_ref()?);
            Some(("VolumeGuaranteeMissing", what))
        })
    }

    /// Reads the volume's free space and, for a remote volume, the state of each of `mounts`.
    async fn read(&self, path: &Path, mounts: Vec<ContainerMount>) -> Health {
        let without_mounts = |space| Health {
            space,
            mounts: Vec::new(),
        };
        let reading = async {
            loop {
                let directory = path.to_owned();
                let mounts = mounts.clone();
                let machine = self.storage.machine.clone();
                let mounter = self.storage.mounter.clone();
                let read = move || {
                    let remote = health::check(&directory, &mounts, &*mounter);
                    remote.unwrap_or_else(|| without_mounts(machine.space(&directory)))
                };
                match detached(Operation::Check, path, read).await {
                    Some(health) => return health,
                    // Another pod's check of the same path is running.
                    None => sleep(Duration::from_secs(1)).await,
                }
            }
        };
        let health = timeout(probe::TIMEOUT, reading).await;
        health.unwrap_or_else(|_| without_mounts(Err(ErrorKind::TimedOut.into())))
    }

    /// Compares the actual mount with the volume's mount options. If the comparison cannot be made,
    /// the next check tries again.
    async fn check_mount_options(&mut self, path: &Path, device: u64) {
        let mounter = self.storage.mounter.clone();
        let target = path.to_owned();
        let entry = detached(Operation::Check, path, move || mounter.entry(&target));
        let Ok(Some(mount_if_any)) = timeout(probe::TIMEOUT, entry).await else {
            return;
        };
        if let Some(mount) = mount_if_any {
            let Ok(volume) = self.storage.bound_volume(self.pod, self.volume).await else {
                return;
            };
            let spec = volume.and_then(|volume| volume.spec.clone());
            let spec = spec.unwrap_or_default();
            // A CSI driver interprets the options by itself, so they are not checked.
            let is_mounted_by_node = spec.csi.is_none() || shared::is_target(path);
            let options = spec.mount_options.unwrap_or_default();
            self.missing_guarantees =
                missing_guarantees(&mount, &options).filter(|_| is_mounted_by_node);
        }
        self.checked_device = Some(device);
    }

    /// Counts the usage of a local-path volume that has no quota, and stores it in `last_count`.
    /// `disk` has the statistics that the kernel reports for the volume's path.
    async fn count(&mut self, path: &Path, disk: &Space) {
        let Ok(Some(size)) = self.storage.local_path_size(self.pod, self.volume).await else {
            return;
        };
        if has_quota(disk, size) {
            return;
        }
        let permit = self.storage.counting.acquire().await;
        let (began, directory) = (Instant::now(), path.to_owned());
        let counting = detached(Operation::Check, path, move || {
            caravel_volumes::usage(&directory)
        });
        let mut counting = std::pin::pin!(counting);
        let finished_in_time = timeout(MAX_EXCLUSIVE_COUNT, &mut counting).await;
        drop(permit);
        let used = match finished_in_time {
            Ok(used) => used,
            Err(_) => counting.await,
        };
        let Some(used) = used else {
            return;
        };
        self.next_count = self.next_count.max(began + began.elapsed() * COUNT_SHARE);
        self.storage
            .publish(path, size, (used.bytes, used.inodes), disk);
        self.last_count = Some(Count {
            path: path.to_owned(),
            size_bytes: size,
            used_bytes: used.bytes,
        });
    }
}

/// Whether the path is that of a PersistentVolume on one of the node's own disks.
pub(super) fn is_local(path: &Path) -> bool {
    path.iter().any(|part| part == "kubernetes.io~local-volume")
}

/// Whether the kernel reports about the volume's own size, and not that of its disk. The volume then
/// has a quota, and the kernel reports its usage too.
pub(super) fn has_quota(disk: &Space, size: u64) -> bool {
    disk.bytes.total.abs_diff(size) < FULL_MARGIN_BYTES
}

impl StorageMonitor {
    /// Reads the PersistentVolume that the volume's claim is bound to. Returns `None` for a volume
    /// without a claim.
    async fn bound_volume(
        &self,
        pod: &Pod,
        volume: &Volume,
    ) -> Result<Option<Arc<PersistentVolume>>, ClaimError> {
        let mut single_volume_pod = Pod {
            metadata: pod.metadata.clone(),
            ..Pod::default()
        };
        single_volume_pod.spec.get_or_insert_default().volumes = Some(vec![volume.clone()]);
        let claims = claims::of_pod(&self.api, &single_volume_pod).await?;
        Ok(claims
            .into_values()
            .next()
            .and_then(|claimed| claimed.volume))
    }

    /// Returns the volume's size in bytes, or `None` if the local-path provisioner did not make it.
    pub(super) async fn local_path_size(
        &self,
        pod: &Pod,
        volume: &Volume,
    ) -> Result<Option<u64>, ClaimError> {
        let bound = self.bound_volume(pod, volume).await?;
        let own =
            bound.filter(|bound| annotation(&bound.metadata, PROVISIONED_BY) == Some(LOCAL_PATH));
        Ok(own.map(|own| caravel_api::storage::volume_bytes(&own)))
    }

    /// Publishes a volume's counted bytes and inodes, for the node's statistics and for eviction.
    pub(super) fn publish(
        &self,
        path: &Path,
        size: u64,
        (bytes, inodes): (u64, u64),
        disk: &Space,
    ) {
        // Each array is `[total, available, used]`.
        let available = size.saturating_sub(bytes).min(disk.bytes.available);
        let inodes = [disk.inodes.total, disk.inodes.available, inodes];
        self.pods
            .report_volume(path, Some([Some([size, available, bytes]), Some(inodes)]));
    }
}

impl Drop for Monitor<'_> {
    fn drop(&mut self) {
        if let Some(Count { path, .. }) = &self.last_count {
            self.storage.pods.report_volume(path, None);
        }
    }
}

/// Reports a volume that is full or over its size. For a volume without a quota, `counted` is the
/// claim's size and the bytes used.
fn problem(space: &Space, counted: Option<(u64, u64)>) -> Option<Problem> {
    let text = |bytes: u64| Quantity::from_bytes(bytes.try_into().unwrap_or(i64::MAX)).canonical();
    // The margin is at most 1% of the total, so that a tiny volume is not always full.
    let is_full = |amounts: Amounts, reserve: u64| {
        !space.read_only
            && amounts.total > 0
            && amounts.available <= reserve.min(amounts.total / 100)
    };
    if is_full(space.bytes, FULL_MARGIN_BYTES) {
        let what = match counted {
            Some(_) => "is full: the node's disk has no space left".into(),
            None => format!(
                "is full: it has no space left of {}",
                text(space.bytes.total)
            ),
        };
        return Some(("VolumeFull", what));
    }
    if is_full(space.inodes, 0) {
        return Some(("VolumeFull", "is full: it has no inodes left".into()));
    }
    let (size, used) = counted.filter(|(size, used)| used > size)?;
    let (size, used) = (text(size), text(used.next_multiple_of(1 << 20)));
    let what = format!("uses {used}, more than its size of {size}, which is not enforced");
    Some(("VolumeOverCapacity", what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_and_oversized_volumes_are_reported() {
        const MI: u64 = 1 << 20;
        // The file system has 100 MiB and 10 inodes. Each row has its free bytes, its free inodes,
        // the counted size and usage, and the expected message. A message rounds the usage up to
        // whole MiB.
        for (available, inodes, counted, expected) in [
            (50 * MI, 1, None, ""),
            (4096, 1, None, "is full: it has no space left of 100Mi"),
            (50 * MI, 0, None, "is full: it has no inodes left"),
            (50 * MI, 1, Some((MI, MI)), ""),
            (
                50 * MI,
                1,
                Some((MI, MI + 1)),
                "uses 2Mi, more than its size of 1Mi, which is not enforced",
            ),
            (
                0,
                1,
                Some((MI, 2 * MI)),
                "is full: the node's disk has no space left",
            ),
        ] {
            let amounts = |total, available| Amounts {
                total,
                available,
                used: total - available,
            };
            let space = Space {
                bytes: amounts(100 * MI, available),
                inodes: amounts(10, inodes),
                ..Space::default()
            };
            assert_eq!(problem(&space, counted).unwrap_or_default().1, expected);
        }
    }
}
