//! The archive that keeps the logs of deleted pods and earlier container runs. They are moved here
//! from the live logs in `/var/log/pods`.
//!
//! ```text
//! kept-logs/UID/pod.json                        the pod's name, namespace, owner and labels
//! kept-logs/UID/web.1767225600000000000.0.log   a kept log, formerly web/0.log
//! ```
//!
//! Keeping logs is best effort. A full or broken disk loses logs, but never delays a pod.

mod index;
mod namespaces;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_log_search::wire::Namespace;
use jiff::Timestamp;
use parking_lot::Mutex;

use crate::files::{self, LogName};
use crate::quota::KeptFile;
use crate::record::PodRecord;
use index::Index;

/// The archive's directory, below the node's data directory.
pub const DIRECTORY: &str = "kept-logs";

/// The limits of the archive. If either limit is zero, nothing is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub max_bytes: u64,
    /// How long a file is kept, counted from when it was moved to the archive.
    pub max_age: Duration,
}

pub struct Archive {
    retention: Retention,
    index: Mutex<Index>,
}

/// A pod that a search may read.
pub(crate) struct Source {
    pub record: Arc<PodRecord>,
    /// Whether the pod is still on the node.
    pub is_live: bool,
    pub live_directory: PathBuf,
    pub kept_directory: PathBuf,
}

impl Archive {
    /// Loads the archive at `root`. `pod_logs` is `/var/log/pods`. Lowered limits take effect with
    /// the first [`Archive::sweep`].
    #[must_use]
    pub fn open(root: PathBuf, pod_logs: PathBuf, mut retention: Retention) -> Self {
        if retention.max_age.is_zero() {
            retention.max_bytes = 0;
        }
        Self {
            retention,
            index: Mutex::new(Index::load(root, pod_logs, retention.max_bytes)),
        }
    }

    /// Creates or updates the record of a pod that is on this node. Returns true if the record
    /// still lacks the UID of its namespace, which the caller must then look up.
    pub fn track(&self, record: PodRecord) -> bool {
        self.index.lock().track(record)
    }

    /// Moves the log of one run of a container to the archive. The caller then deletes any files
    /// of that run that were not moved.
    pub fn keep_run(&self, uid: &str, container: &str, restart: u32, now: Timestamp) {
        let is_run = |name: &LogName| name.container == container && name.restart == restart;
        self.keep(uid, &is_run, now);
    }

    /// Moves all logs of a pod that leaves the node to the archive. The caller then deletes any
    /// files that were not moved.
    pub fn keep_pod(&self, uid: &str, now: Timestamp) {
        let is_any_run = |_: &LogName| true;
        self.keep(uid, &is_any_run, now);
    }

    /// Records that the pod has left the node. Its directory below `/var/log/pods` must already be
    /// deleted.
    pub fn untrack(&self, uid: &str) {
        let mut index = self.index.lock();
        if let Some(pod) = index.pods.get_mut(uid) {
            pod.is_live = false;
        }
        index.remove_if_unused(uid);
    }

    fn keep(&self, uid: &str, selects: &dyn Fn(&LogName) -> bool, now: Timestamp) {
        let max_bytes = self.retention.max_bytes;
        let directories = self.index.lock().prepare_move(uid);
        let Some((live_directory, kept_directory)) = directories else {
            return;
        };
        if max_bytes == 0 {
            return;
        }
        let mut live = files::list_live(&live_directory);
        live.retain(|file| selects(&file.name));
        for file in live {
            // The lock is not held here, because a move across file systems is a copy.
            let to = kept_directory.join(file.name.archive_name());
            // If the file is larger than `max_bytes`, only its end is kept.
            match files::move_tail(&file.path, &to, max_bytes, now) {
                Ok(size) => {
                    let kept = KeptFile {
                        kept_at: now,
                        name: file.name,
                        pod_uid: uid.to_owned(),
                    };
                    let mut index = self.index.lock();
                    index.insert(kept, size);
                    index.shrink_to(max_bytes);
                }
                Err(error) => {
                    tracing::warn!(%error, file = %file.path.display(), "the log was not kept");
                }
            }
        }
    }

    /// Deletes the kept logs of every pod that had this name. Returns how many such pods the node
    /// had logs of, and whether one of them is still on the node, where its current logs stay.
    pub fn delete_pod(&self, namespace: &str, name: &str) -> (usize, bool) {
        let is_named = |record: &PodRecord| record.namespace == namespace && record.name == name;
        let mut index = self.index.lock();
        let (mut count, mut is_present) = (0, false);
        for pod in index.pods.values().filter(|pod| is_named(&pod.record)) {
            // The node may not have moved the logs of a pod that was deleted while it was off.
            is_present |= pod.is_live || index.live_directory(&pod.record).exists();
            count += usize::from(!pod.files.is_empty());
        }
        index.delete_where(&|pod, _| is_named(&pod.record));
        (count, is_present)
    }

    /// Enforces the limits on size and age. Also deletes the record of each pod that has left the
    /// node and has no kept logs.
    pub fn sweep(&self, now: Timestamp) {
        let oldest = now.checked_sub(self.retention.max_age);
        let oldest = oldest.unwrap_or(Timestamp::MIN);
        let mut index = self.index.lock();
        index.delete_where(&|_, file| file.kept_at < oldest);
        index.shrink_to(self.retention.max_bytes);
        for uid in Vec::from_iter(index.pods.keys().cloned()) {
            index.remove_if_unused(&uid);
        }
    }

    /// Relieves disk pressure by deleting half of the archive, from the largest namespaces first.
    /// Returns false if the archive was empty.
    pub fn release_half(&self) -> bool {
        let mut index = self.index.lock();
        let used = index.quota.used();
        index.shrink_to(used / 2);
        used > 0
    }

    /// Returns the pods of this namespace, but not those of a deleted namespace of the same name.
    pub(crate) fn sources(&self, namespace: &Namespace) -> Vec<Source> {
        let index = self.index.lock();
        let pods = index.pods.values();
        pods.filter(|pod| pod.record.belongs_to(namespace, pod.is_live))
            .map(|pod| Source {
                record: pod.record.clone(),
                is_live: pod.is_live,
                live_directory: index.live_directory(&pod.record),
                kept_directory: index.directory(&pod.record.uid),
            })
            .collect()
    }
}
