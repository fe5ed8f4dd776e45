//! The in-memory index of a node's log archive. Each change is applied to the disk and to the index
//! together.
//!
//! The archive holds *kept* files, which were moved there from a pod's *live* directory below
//! `/var/log/pods`. Each pod has a directory in the archive, with those files and a *record* of the
//! pod's name, namespace, owner and labels.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::Timestamp;

use crate::files::{self, LogName, PARTIAL_SUFFIX};
use crate::quota::{KeptFile, Quota};
use crate::record::PodRecord;

const RECORD_FILE: &str = "pod.json";

pub(super) struct Pod {
    /// The pod's record. Running log searches hold references to it.
    pub record: Arc<PodRecord>,
    /// Whether the pod is still on this node, so that more of its logs may be kept later.
    pub is_live: bool,
    /// Whether the record on disk is up to date.
    is_saved: bool,
    /// The pod's kept files, each with the time at which it was kept.
    pub files: BTreeMap<LogName, Timestamp>,
}

pub(super) struct Index {
    /// The archive's directory.
    root: PathBuf,
    /// The parent of the live directories.
    pod_logs: PathBuf,
    /// The pods, by UID.
    pub pods: BTreeMap<String, Pod>,
    pub quota: Quota,
}

impl Pod {
    fn unsaved(record: PodRecord) -> Self {
        Self {
            record: Arc::new(record),
            is_live: false,
            is_saved: false,
            files: BTreeMap::new(),
        }
    }
}

impl Index {
    /// Reads the index from disk. Logs without a readable record have no known owner, and are
    /// deleted.
    pub fn load(root: PathBuf, pod_logs: PathBuf, max_bytes: u64) -> Self {
        let mut index = Self {
            root,
            pod_logs,
            pods: BTreeMap::new(),
            quota: Quota::new(max_bytes),
        };
        for directory in files::entries(&index.root).map(|entry| entry.path()) {
            let json = fs::read(directory.join(RECORD_FILE)).unwrap_or_default();
            match serde_json::from_slice::<PodRecord>(&json) {
                Ok(record) if directory.ends_with(&record.uid) => index.load_pod(record),
                _ => remove_directory(&directory),
            }
        }
        index
    }

    fn load_pod(&mut self, record: PodRecord) {
        let uid = record.uid.clone();
        let pod = Pod {
            is_saved: true,
            ..Pod::unsaved(record)
        };
        self.pods.insert(uid.clone(), pod);
        for entry in files::entries(&self.directory(&uid)) {
            let file_name = entry.file_name().to_string_lossy().into_owned();
            if file_name.ends_with(PARTIAL_SUFFIX) {
                let _ = fs::remove_file(entry.path());
            } else if let Some(name) = LogName::parse_kept(&file_name)
                && let Ok(metadata) = entry.metadata()
            {
                let modified = metadata
                    .modified()
                    .ok()
                    .and_then(|time| time.try_into().ok());
                let file = KeptFile {
                    kept_at: modified.unwrap_or(name.last_written),
                    name,
                    pod_uid: uid.clone(),
                };
                self.insert(file, metadata.len());
            }
        }
    }

    pub fn directory(&self, uid: &str) -> PathBuf {
        self.root.join(uid)
    }

    pub fn live_directory(&self, record: &PodRecord) -> PathBuf {
        self.pod_logs.join(record.log_directory())
    }

    /// Creates or updates the record of a pod that is on this node. Returns true if the UID of the
    /// pod's namespace is still unknown.
    pub fn track(&mut self, mut record: PodRecord) -> bool {
        let uid = record.uid.clone();
        let pod = self
            .pods
            .entry(uid.clone())
            .or_insert_with(|| Pod::unsaved(record.clone()));
        // Keep the UID that `set_namespace_uid` may have stored.
        record.namespace_uid.clone_from(&pod.record.namespace_uid);
        // Copy the revision before the comparison, so that a new revision alone does not cause the
        // record to be rewritten.
        Arc::make_mut(&mut pod.record).revision = record.revision;
        if *pod.record != record {
            pod.is_saved = false;
        }
        pod.record = Arc::new(record);
        pod.is_live = true;
        let lacks_namespace_uid = pod.record.namespace_uid.is_none();
        self.save(&uid);
        lacks_namespace_uid
    }

    /// Saves the pod's record, and returns the pod's live directory and its archive directory.
    pub fn prepare_move(&mut self, uid: &str) -> Option<(PathBuf, PathBuf)> {
        self.save(uid);
        let from = self.live_directory(&self.pods.get(uid)?.record);
        Some((from, self.directory(uid)))
    }

    pub fn set_namespace_uid(&mut self, uid: &str, namespace_uid: &str) {
        if let Some(pod) = self.pods.get_mut(uid) {
            Arc::make_mut(&mut pod.record).namespace_uid = Some(namespace_uid.to_owned());
            pod.is_saved = false;
            self.save(uid);
        }
    }

    fn save(&mut self, uid: &str) {
        let directory = self.directory(uid);
        let Some(pod) = self.pods.get_mut(uid).filter(|pod| !pod.is_saved) else {
            return;
        };
        let created = (DirBuilder::new().recursive(true).mode(0o700)).create(&directory);
        let saved = created.and_then(|()| {
            files::replace(&directory.join(RECORD_FILE), |file| {
                file.write_all(&serde_json::to_vec(&*pod.record)?)
            })
        });
        match saved {
            Ok(()) => pod.is_saved = true,
            Err(error) => tracing::debug!(%error, uid, "the record for a pod's logs was not saved"),
        }
    }

    /// Adds a file that is already on disk to the index and the quota.
    pub fn insert(&mut self, file: KeptFile, size: u64) {
        let Some(pod) = self.pods.get_mut(&file.pod_uid) else {
            return;
        };
        // The file may already be in the index, if it was shortened or kept twice. It is kept twice
        // if the daemon was killed before it deleted the original.
        if let Some(kept_at) = pod.files.insert(file.name.clone(), file.kept_at) {
            let replaced = KeptFile {
                kept_at,
                ..file.clone()
            };
            self.quota.remove(&pod.record.namespace, &replaced);
        }
        self.quota.insert(&pod.record.namespace, file, size);
    }

    /// Deletes or shortens kept files until they take at most `max_bytes`. The quota selects each
    /// file.
    pub fn shrink_to(&mut self, max_bytes: u64) {
        while let Some(victim) = self.quota.victim(max_bytes) {
            let path = self.path(&victim.file);
            // Moving a file's tail to the file's own path shortens it.
            let shortened_size = match victim.shorten_to {
                Some(size) => files::move_tail(&path, &path, size, victim.file.kept_at).ok(),
                None => None,
            };
            match shortened_size {
                Some(size) => self.insert(victim.file, size),
                // The file is to be deleted, or could not be shortened.
                None => self.delete(&victim.namespace, &victim.file),
            }
        }
    }

    pub fn delete_where(&mut self, selects: &dyn Fn(&Pod, &KeptFile) -> bool) {
        let mut selected = Vec::new();
        for (uid, pod) in &self.pods {
            for (name, kept_at) in &pod.files {
                let file = KeptFile {
                    kept_at: *kept_at,
                    name: name.clone(),
                    pod_uid: uid.clone(),
                };
                if selects(pod, &file) {
                    selected.push((pod.record.namespace.clone(), file));
                }
            }
        }
        for (namespace, file) in selected {
            self.delete(&namespace, &file);
        }
    }

    fn path(&self, file: &KeptFile) -> PathBuf {
        self.directory(&file.pod_uid).join(file.name.archive_name())
    }

    fn delete(&mut self, namespace: &str, file: &KeptFile) {
        let _ = fs::remove_file(self.path(file));
        self.quota.remove(namespace, file);
        if let Some(pod) = self.pods.get_mut(&file.pod_uid) {
            pod.files.remove(&file.name);
        }
        self.remove_if_unused(&file.pod_uid);
    }

    /// Forgets a pod that has left the node and has no kept files. If its live directory still
    /// exists, the pod was deleted while the node was off, and is remembered until its logs are
    /// moved.
    pub fn remove_if_unused(&mut self, uid: &str) {
        let is_unused = |pod: &Pod| {
            !pod.is_live && pod.files.is_empty() && !self.live_directory(&pod.record).exists()
        };
        if self.pods.get(uid).is_some_and(is_unused) {
            self.pods.remove(uid);
            remove_directory(&self.directory(uid));
        }
    }
}

/// Removes a pod's directory, which has no subdirectories.
fn remove_directory(directory: &Path) {
    for entry in files::entries(directory) {
        let _ = fs::remove_file(entry.path());
    }
    let _ = fs::remove_dir(directory);
}
