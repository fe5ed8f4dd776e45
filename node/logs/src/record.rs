//! `pod.json`, a pod's *record* in a node's log archive: what a search needs to know about the pod
//! after its deletion. This is a stored format (ADR 68).

use std::collections::BTreeMap;

use caravel_log_search::Owner;
use caravel_log_search::wire::Namespace;
use serde::{Deserialize, Serialize};

/// The labels of a record are limited, because a node holds up to 10,000 records in memory.
const MAX_LABELS: usize = 32;
const MAX_LABEL_BYTES: usize = 2048;
/// The bytes of the quotes and separators of one label in JSON.
const LABEL_OVERHEAD: usize = 6;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodRecord {
    pub namespace: String,
    /// The UID of the namespace, which is absent until the node has determined it.
    pub namespace_uid: Option<String>,
    pub name: String,
    pub uid: String,
    /// A `resourceVersion` at which the pod existed. A static pod has none.
    pub revision: Option<u64>,
    pub owner: Option<Owner>,
    pub labels: BTreeMap<String, String>,
}

impl PodRecord {
    /// Selects as many of a pod's labels as fit in a record, shortest first.
    #[must_use]
    pub fn bounded_labels(labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let size = |(key, value): &(&String, &String)| key.len() + value.len() + LABEL_OVERHEAD;
        let mut sorted: Vec<_> = labels.iter().collect();
        sorted.sort_by_key(size);
        let mut total = 0;
        let mut fitting = BTreeMap::new();
        for (key, value) in sorted.into_iter().take(MAX_LABELS) {
            total += size(&(key, value));
            if total > MAX_LABEL_BYTES {
                break;
            }
            fitting.insert(key.clone(), value.clone());
        }
        fitting
    }

    /// Whether the pod is known to belong to this namespace, and not to an earlier one of the same
    /// name. This compares UIDs or resource versions, never clocks. `is_live` says whether the pod
    /// is still on the node.
    pub(crate) fn belongs_to(&self, namespace: &Namespace, is_live: bool) -> bool {
        if self.namespace != namespace.name {
            return false;
        }
        match (self.revision, &self.namespace_uid) {
            // A static pod keeps running while its namespace is deleted and created again.
            (None, _) if is_live => true,
            (_, Some(uid)) => *uid == namespace.uid,
            // Without a UID, check that the pod existed at or after the namespace's current
            // resource version.
            (Some(revision), None) => revision >= namespace.revision,
            (None, None) => false,
        }
    }

    /// The name of the pod's directory below `/var/log/pods`.
    pub(crate) fn log_directory(&self) -> String {
        crate::log_directory(&self.namespace, &self.name, &self.uid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::namespace;

    #[test]
    fn a_pod_belongs_to_one_namespace_only() {
        // The current namespace has the UID "new" and the resource version 100.
        let current = namespace("shop", "new", 100);
        // Columns: the case, the record's namespace UID and resource version, whether the pod is
        // still on the node, and whether it belongs to the current namespace.
        for (case, uid, revision, is_live, expected) in [
            ("same UID", Some("new"), Some(5), false, true),
            ("old UID", Some("old"), Some(5), false, false),
            (
                "old UID, still on the node",
                Some("old"),
                Some(5),
                true,
                false,
            ),
            (
                "old UID, newer revision",
                Some("old"),
                Some(500),
                false,
                false,
            ),
            ("newer than namespace", None, Some(101), true, true),
            ("older than namespace", None, Some(99), true, false),
            ("static, running", Some("old"), None, true, true),
            ("static, removed", Some("old"), None, false, false),
            ("static, never saw a server", None, None, false, false),
        ] {
            let record = PodRecord {
                namespace: "shop".into(),
                namespace_uid: uid.map(str::to_owned),
                revision,
                ..PodRecord::default()
            };
            assert_eq!(record.belongs_to(&current, is_live), expected, "{case}");
            assert!(!record.belongs_to(&namespace("other", "new", 100), is_live));
        }
    }

    #[test]
    fn thousands_of_labels_leave_a_small_record() {
        let mut labels = BTreeMap::from_iter((0..5000).map(|n| (format!("a{n}"), "x".repeat(63))));
        labels.insert("app".into(), "web".into());
        let kept = PodRecord::bounded_labels(&labels);
        assert!(kept.contains_key("app"));
        assert!(serde_json::to_vec(&kept).unwrap().len() <= MAX_LABEL_BYTES + 1);
        let tiny = BTreeMap::from_iter((0..5000).map(|n| (n.to_string(), String::new())));
        assert_eq!(PodRecord::bounded_labels(&tiny).len(), MAX_LABELS);
    }
}
