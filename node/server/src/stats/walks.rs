//! Caches the sizes of directory trees. A *walk* measures one tree. A pod can make a walk take
//! arbitrarily long, so a request waits only until a deadline, and then uses the last known size.
//!
//! Each walk runs in its own task, which may outlive the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_runtime::DiskUsage;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// How long one request waits for all of its walks.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(2);
/// A tree is walked at most once in this period.
const PERIOD: Duration = Duration::from_secs(10);
/// The time between the starts of two walks of a tree is also at least this many times the first
/// walk's duration. This limits the time spent on a large tree.
const COOLDOWN_FACTOR: u32 = 50;
/// A size is dropped if it has not been requested for this long.
const TTL: Duration = Duration::from_secs(600);
const MAX_CONCURRENT: usize = 4;

pub struct Walks {
    entries: Arc<Mutex<BTreeMap<String, Entry>>>,
    permits: Arc<Semaphore>,
}

impl Default for Walks {
    fn default() -> Self {
        Self {
            entries: Arc::default(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT)),
        }
    }
}

struct Entry {
    /// The tree's bytes and inodes, from the last walk.
    size: Option<DiskUsage>,
    /// When the next walk is due, or `None` during a walk.
    due: Option<Instant>,
    requested: Instant,
}

impl Walks {
    /// Drops the sizes that nobody has requested in a while.
    pub fn prune(&self) {
        self.entries
            .lock()
            .retain(|_, entry| entry.due.is_none() || entry.requested.elapsed() < TTL);
    }

    /// The latest size of the tree `key`. Starts `walk` if one is due, and waits for it until `deadline`.
    pub async fn size(
        &self,
        key: &str,
        deadline: Instant,
        walk: impl Future<Output = Option<DiskUsage>> + Send + 'static,
    ) -> Option<DiskUsage> {
        let now = Instant::now();
        {
            let mut entries = self.entries.lock();
            let new = Entry {
                size: None,
                due: Some(now),
                requested: now,
            };
            let entry = entries.entry(key.to_owned()).or_insert(new);
            entry.requested = now;
            let is_due = entry.due.is_some_and(|due| due <= now);
            if !is_due {
                return entry.size;
            }
            // Mark the walk as running, so that no other request starts one.
            entry.due = None;
        }
        let (entries, name) = (self.entries.clone(), key.to_owned());
        let permits = self.permits.clone();
        let walking = caravel_host::spawn(async move {
            let _permit = permits.acquire().await;
            let began = Instant::now();
            let size = walk.await;
            if let Some(entry) = entries.lock().get_mut(&name) {
                entry.size = size;
                entry.due = Some(began + PERIOD.max(began.elapsed() * COOLDOWN_FACTOR));
            }
        });
        let _ = tokio::time::timeout_at(deadline, walking).await;
        self.entries.lock().get(key)?.size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_walk_is_neither_awaited_nor_repeated_soon() {
        let walks = Walks::default();
        let size = async |bytes| {
            let walk = async move {
                tokio::time::sleep(MAX_WAIT * 5).await;
                Some(DiskUsage { bytes, inodes: 0 })
            };
            let size = walks.size("tree", Instant::now() + MAX_WAIT, walk).await;
            tokio::time::sleep(MAX_WAIT * 30).await;
            size.map(|size| size.bytes)
        };
        // The first request times out. The later ones get the first walk's size and start no walk.
        assert_eq!(
            [size(1).await, size(2).await, size(3).await],
            [None, Some(1), Some(1)]
        );
    }
}
