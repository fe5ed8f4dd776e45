//! Binds records to the UID of their namespace, and deletes the logs of deleted namespaces.
//!
//! A namespace can be deleted and created again under the same name, and the new one must not see the old one's logs. A pod does not name
//! its namespace's UID, so a record is *unbound* until the node has read the namespace.

use std::collections::BTreeSet;

use caravel_log_search::wire::Namespace;

use super::Archive;
use crate::record::PodRecord;

impl Archive {
    /// The names of the namespaces that have records. With `only_unbound`, only those that have an unbound record.
    pub fn namespaces(&self, only_unbound: bool) -> BTreeSet<String> {
        let index = self.index.lock();
        let records = index.pods.values().map(|pod| &pod.record);
        records
            .filter(|record| !only_unbound || record.namespace_uid.is_none())
            .map(|record| record.namespace.clone())
            .collect()
    }

    /// The UIDs of a namespace's pods. Call this before reading the namespace, because its state proves nothing about pods that are added
    /// later.
    pub fn pods_of(&self, namespace: &str) -> BTreeSet<String> {
        let index = self.index.lock();
        let records = index.pods.values().map(|pod| &pod.record);
        records
            .filter(|record| record.namespace == namespace)
            .map(|record| record.uid.clone())
            .collect()
    }

    /// Binds or deletes the logs of `pods` according to their namespace as the API has it, which is `None` if it does not exist.
    ///
    /// Returns the records that remain undecided, because the namespace changed after their pod was last seen. The caller checks whether
    /// each such pod still exists, and passes the result to [`Archive::bind`].
    pub fn reconcile(
        &self,
        pods: &BTreeSet<String>,
        current: Option<&Namespace>,
    ) -> Vec<PodRecord> {
        let mut index = self.index.lock();
        let mut undecided = Vec::new();
        let mut foreign = BTreeSet::new();
        let mut joining = Vec::new();
        for pod in pods.iter().filter_map(|uid| index.pods.get(uid)) {
            let record = &pod.record;
            let bound = record.namespace_uid.as_deref();
            let Some(namespace) = current else {
                foreign.insert(record.uid.clone());
                continue;
            };
            if bound == Some(&namespace.uid) {
                continue;
            }
            if bound.is_some() {
                foreign.insert(record.uid.clone());
            }
            if record.is_of(namespace, pod.is_live) {
                joining.push((record.uid.clone(), &namespace.uid));
            } else if bound.is_none() {
                undecided.push(PodRecord::clone(record));
            }
        }
        if !foreign.is_empty() {
            index.delete_where(&|pod, _| foreign.contains(&pod.record.uid));
        }
        for (uid, namespace_uid) in joining {
            index.bind(&uid, namespace_uid);
        }
        undecided
    }

    /// Binds a record that [`Archive::reconcile`] left undecided. Without a namespace UID, no search will find the pod.
    pub fn bind(&self, pod_uid: &str, namespace_uid: Option<&str>) {
        let namespace_uid = namespace_uid.unwrap_or_default();
        self.index.lock().bind(pod_uid, namespace_uid);
    }
}
