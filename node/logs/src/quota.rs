//! Decides which file is deleted next when a node's log archive is over its size limit. The archive
//! holds *kept logs*: the logs of deleted pods and of earlier container runs. This module does no
//! I/O.
//!
//! The oldest file of the namespace that uses the most space is deleted first. So a namespace that
//! stays within an equal share of the limit never loses logs because of the others.

use std::collections::BTreeMap;

use jiff::Timestamp;

use crate::files::LogName;

/// Each file counts as at least `1 / MAX_FILES` of the size limit, which bounds the number of files.
pub(crate) const MAX_FILES: u64 = 10_000;
/// The bytes that are added to each file's size. They account for its pod's directory and metadata,
/// and for the file's partly used last disk block.
const FILE_OVERHEAD_BYTES: u64 = 16 << 10;
/// A namespace's only file is halved repeatedly, down to this size, before it is deleted.
const MIN_TAIL_BYTES: u64 = 8 << 10;

/// A file in the archive. Files sort by when they were kept, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeptFile {
    pub kept_at: Timestamp,
    pub name: LogName,
    pub pod_uid: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Victim {
    pub namespace: String,
    pub file: KeptFile,
    /// If set, the file is shortened to this many of its last bytes instead of being deleted.
    pub shorten_to: Option<u64>,
}

/// The space that one namespace uses.
#[derive(Default)]
struct Usage {
    /// The bytes that are charged for the files, including their overhead.
    cost: u64,
    /// The namespace's files with their sizes. It is never empty.
    files: BTreeMap<KeptFile, u64>,
}

pub(crate) struct Quota {
    min_cost: u64,
    namespaces: BTreeMap<String, Usage>,
}

impl Quota {
    pub fn new(max_bytes: u64) -> Self {
        Self {
            min_cost: max_bytes.div_ceil(MAX_FILES),
            namespaces: BTreeMap::new(),
        }
    }

    fn cost(&self, size: u64) -> u64 {
        (size + FILE_OVERHEAD_BYTES).max(self.min_cost)
    }

    pub fn used(&self) -> u64 {
        self.namespaces.values().map(|usage| usage.cost).sum()
    }

    pub fn insert(&mut self, namespace: &str, file: KeptFile, size: u64) {
        self.remove(namespace, &file);
        let cost = self.cost(size);
        let usage = self.namespaces.entry(namespace.to_owned()).or_default();
        usage.cost += cost;
        usage.files.insert(file, size);
    }

    pub fn remove(&mut self, namespace: &str, file: &KeptFile) {
        let size = (self.namespaces.get(namespace)).and_then(|usage| usage.files.get(file));
        let cost = size.map_or(0, |size| self.cost(*size));
        if let Some(usage) = self.namespaces.get_mut(namespace) {
            usage.cost -= cost;
            usage.files.remove(file);
            if usage.files.is_empty() {
                self.namespaces.remove(namespace);
            }
        }
    }

    /// The next file to delete or shorten, or `None` if at most `max_bytes` are used.
    pub fn victim(&self, max_bytes: u64) -> Option<Victim> {
        if self.used() <= max_bytes {
            return None;
        }
        let (namespace, usage) = self.namespaces.iter().max_by_key(|(_, usage)| usage.cost)?;
        let (file, size) = usage.files.first_key_value()?;
        let can_be_halved = usage.files.len() == 1 && *size >= 2 * MIN_TAIL_BYTES;
        Some(Victim {
            namespace: namespace.clone(),
            file: file.clone(),
            shorten_to: (can_be_halved && max_bytes > 0).then_some(size / 2),
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn add(quota: &mut Quota, max_bytes: u64, namespace: &str, number: i64, size: u64) {
        let file = KeptFile {
            kept_at: Timestamp::from_second(number).unwrap(),
            name: LogName::parse_kept("main.0.0.log").unwrap(),
            pod_uid: number.to_string(),
        };
        quota.insert(namespace, file, size);
        while let Some(victim) = quota.victim(max_bytes) {
            match victim.shorten_to {
                Some(shorten_to) => quota.insert(&victim.namespace, victim.file, shorten_to),
                None => quota.remove(&victim.namespace, &victim.file),
            }
        }
    }

    #[test]
    fn retained_logs_of_a_namespace_within_its_fair_share_are_not_evicted() {
        const MAX: u64 = 8 << 20;
        for seed in 0..20 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let mut quota = Quota::new(MAX);
            for number in 0..300 {
                let (namespace, size) = match number % 30 {
                    // Ten of these are just under a third of the limit.
                    0 => ("quiet", 240 << 10),
                    _ if random.random() => ("flood", random.random_range(1..10 << 20)),
                    _ => ("churn", 1),
                };
                add(&mut quota, MAX, namespace, number, size);
                assert!(quota.used() <= MAX, "seed {seed}");
            }
            assert_eq!(quota.namespaces["quiet"].files.len(), 10, "seed {seed}");
        }
    }

    #[test]
    fn the_number_of_retained_log_files_is_limited() {
        const MAX: u64 = 100 << 30;
        let mut quota = Quota::new(MAX);
        for number in 0..MAX_FILES.cast_signed() + 50 {
            add(&mut quota, MAX, "churn", number, 1);
        }
        let files = &quota.namespaces["churn"].files;
        assert!((MAX_FILES - 1..=MAX_FILES).contains(&(files.len() as u64)));
        assert!(files.first_key_value().unwrap().0.kept_at.as_second() >= 50);
    }
}
