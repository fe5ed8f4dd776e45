//! Ties the archived logs of each pod to the UID of its namespace, and deletes the logs of deleted
//! namespaces.
//!
//! A namespace can be deleted and created again under the same name, and the new one must not see
//! the old one's logs. The archive has a *record* for each pod, and to *bind* a record is to store
//! the namespace's UID in it. A Pod object does not contain that UID, so its record is *unbound*
//! until the node has read the namespace.

use std::collections::BTreeSet;

use caravel_log_search::wire::Namespace;

use super::Archive;
use crate::record::PodRecord;

impl Archive {
    /// The names of the namespaces that have records. With `only_unbound`, only those that have an
    /// unbound record.
    pub fn namespaces(&self, only_unbound: bool) -> BTreeSet<String> {
        let index = self.index.lock();
        let records = index.pods.values().map(|pod| &pod.record);
        records
            .filter(|record| !only_unbound || record.namespace_uid.is_none())
            .map(|record| record.namespace.clone())
            .collect()
    }

    /// The UIDs of a namespace's pods. Call this before reading the namespace from the API: a pod
    /// that is added after that read may belong to a newer namespace of the same name.
    pub fn pods_of(&self, namespace: &str) -> BTreeSet<String> {
        let index = self.index.lock();
        let records = index.pods.values().map(|pod| &pod.record);
        records
            .filter(|record| record.namespace == namespace)
            .map(|record| record.uid.clone())
            .collect()
    }

    /// Binds the records of the pods that belong to `current`, and deletes the archived logs of the
    /// pods that belong to a deleted namespace. Only the pods whose UIDs are in `pod_uids` are
    /// considered. `current` is the namespace as the API has it, or `None` if it does not exist.
    ///
    /// ```text
    /// the record is                                        its logs are   it is then
    /// of a namespace that does not exist                   deleted        unchanged
    /// bound to the current UID                             kept           unchanged
    /// bound to another UID                                 deleted        unchanged
    /// bound to another UID, and of a running static pod    deleted        bound to the current UID
    /// unbound, and known to belong to `current`            kept           bound to the current UID
    /// unbound otherwise                                    kept           undecided
    /// ```
    ///
    /// Returns the records that remain undecided, because the namespace was modified after their
    /// pod was last seen, and so might have been created again. The caller checks whether each such
    /// pod still exists, and passes the result to [`Archive::bind`].
    pub fn reconcile(
        &self,
        pod_uids: &BTreeSet<String>,
        current: Option<&Namespace>,
    ) -> Vec<PodRecord> {
        let mut index = self.index.lock();
        let mut undecided = Vec::new();
        let mut of_deleted_namespace = BTreeSet::new();
        let mut to_bind = Vec::new();
        for pod in pod_uids.iter().filter_map(|uid| index.pods.get(uid)) {
            let record = &pod.record;
            let bound_uid = record.namespace_uid.as_deref();
            let Some(namespace) = current else {
                of_deleted_namespace.insert(record.uid.clone());
                continue;
            };
            if bound_uid == Some(&namespace.uid) {
                continue;
            }
            if bound_uid.is_some() {
                of_deleted_namespace.insert(record.uid.clone());
            }
            // A running static pod belongs to the current namespace even if its record was bound to
            // the deleted namespace.
            if record.belongs_to(namespace, pod.is_live) {
                to_bind.push((record.uid.clone(), &namespace.uid));
            } else if bound_uid.is_none() {
                undecided.push(PodRecord::clone(record));
            }
        }
        if !of_deleted_namespace.is_empty() {
            index.delete_where(&|pod, _| of_deleted_namespace.contains(&pod.record.uid));
        }
        for (uid, namespace_uid) in to_bind {
            index.set_namespace_uid(&uid, namespace_uid);
        }
        undecided
    }

    /// Binds a record that [`Archive::reconcile`] left undecided. `None` means that the pod no
    /// longer exists. The record is then bound to an empty UID, so that no search finds it.
    pub fn bind(&self, pod_uid: &str, namespace_uid: Option<&str>) {
        let namespace_uid = namespace_uid.unwrap_or_default();
        self.index.lock().set_namespace_uid(pod_uid, namespace_uid);
    }
}
