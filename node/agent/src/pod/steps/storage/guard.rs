//! Stops a pod whose local-path volume is over its size and is about to fill the disk.
//!
//! Without a quota, nothing else limits such a volume, and node-pressure eviction is too slow for a
//! fast writer. So the disk's free space is polled, the more often the less is left. The volume's
//! files are counted only while the free space falls towards the eviction threshold.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_api::{ObjectMetaExt as _, Quantity};
use caravel_host::spawn_blocking;
use caravel_node_state::metrics::{self, METRICS};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{Pod, Volume};
use tokio::time::{Instant, sleep};

use super::monitor::{has_quota, is_local};
use super::{PERIOD, StorageMonitor};
use crate::config::eviction::Signal;

const MIB: u64 = 1 << 20;
/// No disk is expected to take more bytes in a second.
const FASTEST_WRITER: f64 = 4e9;
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
/// The free space is extrapolated this far, which leaves time to count the volume and kill the pod.
const HORIZON: Duration = Duration::from_secs(2);
/// Counting may take at most `1 / COUNT_SHARE` of the time.
const COUNT_SHARE: u32 = 5;

impl StorageMonitor {
    /// Returns the eviction message once one of the pod's volumes, which are at `paths`, endangers
    /// its disk. Returns `None` if the pod has no such volume or has terminated.
    pub async fn guard_disk(&self, pod: &Pod, paths: &BTreeMap<String, PathBuf>) -> Option<String> {
        let mut guards = FuturesUnordered::new();
        for volume in pod.spec.iter().flat_map(|spec| &spec.volumes).flatten() {
            if let Some(path) = paths.get(&volume.name).filter(|path| is_local(path)) {
                guards.push(Box::pin(self.guard_volume(pod, volume, path)));
            }
        }
        while let Some(result) = guards.next().await {
            if result.is_some() {
                metrics::count(&METRICS.evictions, &["volume.limit"]);
                return result;
            }
        }
        None
    }

    async fn guard_volume(&self, pod: &Pod, volume: &Volume, path: &Path) -> Option<String> {
        let is_active = || {
            let view = self.pods.by_uid(pod.metadata.uid());
            view.is_some_and(|view| !view.cleaned)
        };
        let mut size = loop {
            match Box::pin(self.local_path_size(pod, volume)).await {
                Ok(size) => break size?,
                Err(_) if is_active() => sleep(PERIOD).await,
                Err(_) => return None,
            }
        };
        let _unpublish = Unpublish(self, path);
        let (mut previous, mut free_at_count) = (None, 0_u64);
        let (mut pause, mut next_count) = (Duration::ZERO, Instant::now());
        loop {
            sleep(std::mem::replace(&mut pause, PERIOD)).await;
            if !is_active() {
                return None;
            }
            let (machine, directory) = (self.machine.clone(), path.to_owned());
            let Ok(disk) = spawn_blocking(move || machine.space(&directory)).await else {
                continue;
            };
            if has_quota(&disk, size) {
                return None;
            }
            let (free, now) = (disk.bytes.available, Instant::now());
            pause =
                Duration::from_secs_f64(free as f64 / FASTEST_WRITER).clamp(SHORTEST_PAUSE, PERIOD);
            let (free_before, then) = previous.replace((free, now)).unwrap_or((free, now));
            let expected = extrapolate(free_before, free, now - then);
            let threshold = self.threshold(disk.bytes.total);
            free_at_count = free_at_count.max(free);
            if expected >= threshold || free_at_count - free < MIB || now < next_count {
                continue;
            }
            // The last count has the current size, which an expansion may have changed.
            let last = self.pods.volume_usage(path).and_then(|[bytes, _]| bytes);
            let [last_size, _, last_used] = last.unwrap_or_default();
            size = size.max(last_size);
            let directory = path.to_owned();
            let used = spawn_blocking(move || caravel_volumes::usage(&directory)).await;
            (free_at_count, next_count) = (free, now + now.elapsed() * COUNT_SHARE);
            self.publish(path, size, (used.bytes, used.inodes), &disk);
            // Above half the threshold, node-pressure eviction has time to delete images first.
            if used.bytes > size.max(last_used) && expected < threshold / 2 {
                return Some(over_size_message(&volume.name, size, used.bytes));
            }
        }
    }

    /// The higher of the hard eviction thresholds for a disk of this capacity, in bytes.
    fn threshold(&self, capacity: u64) -> u64 {
        let capacity = i64::try_from(capacity).unwrap_or(i64::MAX);
        let of = |signal| Some(self.eviction.hard.get(&signal)?.of(capacity));
        let highest = of(Signal::NodeFs).max(of(Signal::ImageFs));
        highest.unwrap_or(0).unsigned_abs()
    }
}

/// Removes a volume's published usage when it is dropped.
struct Unpublish<'a>(&'a StorageMonitor, &'a Path);

impl Drop for Unpublish<'_> {
    fn drop(&mut self) {
        self.0.pods.report_volume(self.1, None);
    }
}

/// The free bytes after `HORIZON`, if they keep falling as they did from `before` to `free`.
fn extrapolate(before: u64, free: u64, elapsed: Duration) -> u64 {
    let steps = HORIZON.div_duration_f64(elapsed.max(SHORTEST_PAUSE));
    free.saturating_sub((before.saturating_sub(free) as f64 * steps) as u64)
}

pub(crate) fn over_size_message(volume: &str, size: u64, used: u64) -> String {
    let text = |bytes: u64| Quantity::from_bytes(bytes.try_into().unwrap_or(i64::MAX)).canonical();
    let (size, used) = (text(size), text(used.next_multiple_of(MIB)));
    format!(
        "The node was low on disk space, and volume {volume:?} uses {used}, more than its size of {size}."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_falling_free_space_is_extrapolated() {
        for (before, free, millis, expected) in [
            (1000, 900, 1000, 700),
            (1000, 900, 100, 0),
            (800, 900, 100, 900),
            (900, 900, 0, 900),
        ] {
            assert_eq!(
                extrapolate(before, free, Duration::from_millis(millis)),
                expected
            );
        }
    }
}
