//! Checks a running pod's claims and NFS volumes, and warns when one is full, exceeds its claim or does not respond.
//!
//! A local-path volume without a quota shares its disk's statistics, so its files are counted instead. Never evicts: a new pod would
//! get the same volume.

use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_api::Quantity;
use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY, annotation, claim_of};
use caravel_node_plugins::claims;
use caravel_node_state::events::Kind;
use caravel_volumes::space::{Amounts, Space};
use caravel_volumes::{Operation, detached};
use k8s_openapi::api::core::v1::{Pod, Volume};
use tokio::time::{Instant, sleep, timeout};

use super::StorageMonitor;

const PERIOD: Duration = Duration::from_secs(10);
const RESPONDS_WITHIN: Duration = Duration::from_secs(15);
/// Files are counted at most this often, and for at most one part in `COUNT_SHARE` of the time.
const COUNT_PERIOD: Duration = Duration::from_secs(30);
const COUNT_SHARE: u32 = 50;
/// A count that takes longer no longer holds up those of other volumes.
const COUNT_TURN: Duration = Duration::from_secs(60);
/// A lasting problem is reported again before its event expires.
const REPEAT: Duration = Duration::from_secs(1800);
/// File systems refuse writes a little before the last block.
const RESERVE: u64 = 1 << 20;

/// An event's reason, and its message after the volume's name.
type Problem = (&'static str, String);

/// Returns when the pod has ended or has no such volume.
pub(super) async fn watch(storage: &StorageMonitor, pod: &Pod) {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    let watched = volumes.filter(|it| it.nfs.is_some() || claim_of(&pod.metadata, it).is_some());
    let each = watched.map(|volume| {
        let monitor = Monitor {
            storage,
            pod,
            volume,
            counted: None,
            next_count: Instant::now(),
        };
        monitor.run()
    });
    futures::future::join_all(each).await;
}

struct Monitor<'a> {
    storage: &'a StorageMonitor,
    pod: &'a Pod,
    volume: &'a Volume,
    /// The path whose usage is published, with the claim's size and the bytes used.
    counted: Option<(PathBuf, u64, u64)>,
    next_count: Instant,
}

impl Monitor<'_> {
    async fn run(mut self) -> Option<()> {
        let mut reported: Option<(&str, Instant)> = None;
        loop {
            sleep(PERIOD).await;
            let view = self.storage.pods.by_uid(self.pod.metadata.uid.as_ref()?);
            let view = view.filter(|it| caravel_pod::status::is_active(&it.pod) && !it.cleaned)?;
            let Some(path) = view.volumes.get(&self.volume.name) else {
                continue;
            };
            let Some((reason, what)) = self.check(path).await else {
                reported = None;
                continue;
            };
            if reported.is_none_or(|(last, at)| last != reason || at.elapsed() > REPEAT) {
                let message = format!("Volume {:?} {what}", self.volume.name);
                (self.storage.events).pod(self.pod, Kind::Warning, reason, message);
                reported = Some((reason, Instant::now()));
            }
        }
    }

    async fn check(&mut self, path: &Path) -> Option<Problem> {
        // Another pod's check of the same path may be running.
        let measured = async {
            loop {
                let directory = path.to_owned();
                let machine = self.storage.machine.clone();
                match detached(Operation::Check, path, move || machine.space(&directory)).await {
                    Some(space) => return space,
                    None => sleep(Duration::from_secs(1)).await,
                }
            }
        };
        let space = match timeout(RESPONDS_WITHIN, measured).await.ok() {
            Some(Ok(space)) => space,
            Some(Err(error)) if error.kind() == std::io::ErrorKind::NotADirectory => return None,
            Some(Err(error)) => return Some(("VolumeNotResponding", format!("fails: {error}"))),
            None => {
                let what = "does not respond: check its server or disk";
                return Some(("VolumeNotResponding", what.into()));
            }
        };
        let is_local = path.iter().any(|it| it == "kubernetes.io~local-volume");
        if is_local && Instant::now() >= self.next_count {
            self.next_count = Instant::now() + COUNT_PERIOD;
            self.count(path, &space).await;
        }
        problem(&space, self.counted.as_ref().map(|it| (it.1, it.2)))
    }

    async fn count(&mut self, path: &Path, disk: &Space) -> Option<()> {
        let size = self.local_path_size().await?;
        // With a quota, the kernel's statistics are already the volume's.
        if disk.bytes.total.abs_diff(size) < RESERVE {
            return None;
        }
        let turn = self.storage.counting.acquire().await;
        let (began, directory) = (Instant::now(), path.to_owned());
        let counting = detached(Operation::Check, path, move || {
            caravel_volumes::usage(&directory)
        });
        let mut counting = std::pin::pin!(counting);
        let in_turn = timeout(COUNT_TURN, &mut counting).await;
        drop(turn);
        let used = match in_turn {
            Ok(used) => used?,
            Err(_) => counting.await?,
        };
        self.next_count = self.next_count.max(began + began.elapsed() * COUNT_SHARE);
        let available = size.saturating_sub(used.bytes).min(disk.bytes.available);
        let bytes = [size, available, used.bytes];
        let inodes = [disk.inodes.total, disk.inodes.available, used.inodes];
        (self.storage.pods).report_volume(path, Some([Some(bytes), Some(inodes)]));
        self.counted = Some((path.to_owned(), size, used.bytes));
        Some(())
    }

    async fn local_path_size(&self) -> Option<u64> {
        let mut alone = Pod {
            metadata: self.pod.metadata.clone(),
            ..Pod::default()
        };
        alone.spec.get_or_insert_default().volumes = Some(vec![self.volume.clone()]);
        let claims = claims::of_pod(&self.storage.api, &alone).await.ok()?;
        let volume = claims.into_values().next()?.volume?;
        annotation(&volume.metadata, PROVISIONED_BY).filter(|it| *it == LOCAL_PATH)?;
        Some(caravel_api::storage::volume_bytes(&volume))
    }
}

impl Drop for Monitor<'_> {
    fn drop(&mut self) {
        if let Some((path, ..)) = &self.counted {
            self.storage.pods.report_volume(path, None);
        }
    }
}

/// `counted` is the claim's size and the bytes used, for a volume without a quota.
fn problem(space: &Space, counted: Option<(u64, u64)>) -> Option<Problem> {
    let text = |bytes: u64| Quantity::from_bytes(bytes.try_into().unwrap_or(i64::MAX)).canonical();
    let is_full = |it: Amounts, reserve: u64| {
        !space.read_only && it.total > 0 && it.available <= reserve.min(it.total / 100)
    };
    if is_full(space.bytes, RESERVE) {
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
    fn problems() {
        const MI: u64 = 1 << 20;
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
