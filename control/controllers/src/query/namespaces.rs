//! Tells whether a namespace accepts new objects, and enqueues its objects when that changes.

use caravel_api::{Kind, ObjectName};
use k8s_openapi::api::core::v1::Namespace;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Wake, on};

/// Whether the namespace exists and is not terminating. A controller of a namespaced kind that
/// calls this must also register the event handler [`on_activity_change`].
pub fn is_active(cluster: &Cluster, namespace: &str) -> bool {
    cluster
        .entry(&Namespace::resource_type().key("", namespace))
        .is_some_and(|entry| !entry.meta.is_terminating())
}

/// An event handler (a `Wake`) that enqueues every `K` of a namespace when the result of
/// [`is_active`] changes for that namespace.
pub const fn on_activity_change<K: Kind>() -> Wake {
    on::<Namespace>(objects_if_activity_changed::<K>)
}

fn objects_if_activity_changed<K: Kind>(changed: &Changed<'_>) -> Vec<ObjectName> {
    // For a deletion, `entry` is the object's last state, and `previous` may be absent.
    let before = changed
        .previous
        .or(changed.deleted.then_some(changed.entry));
    let was_active = before.is_some_and(|entry| !entry.meta.is_terminating());
    let is_active = !changed.deleted && !changed.meta().is_terminating();
    if was_active == is_active {
        return Vec::new();
    }
    changed.cluster.names_to_wake::<K>(&changed.meta().name)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;
    use crate::testing::cluster;

    #[tokio::test]
    async fn objects_are_enqueued_only_when_their_namespace_becomes_active_or_inactive() {
        let (store, _) = cluster(&[
            "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}",
            "{apiVersion: v1, kind: ConfigMap, metadata: {name: inside, namespace: a, uid: i}}",
            "{apiVersion: v1, kind: ConfigMap, metadata: {name: outside, namespace: ab, uid: o}}",
        ])
        .await;
        let (later, _) = cluster(&[
            "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a, deletionTimestamp: 2026-01-01T00:00:00Z}}",
        ])
        .await;
        let key = Namespace::resource_type().key("", "a");
        let cluster = Cluster::from(store.snapshot());
        let active = cluster.entry(&key).unwrap();
        let terminating = later.snapshot().entry(&key).unwrap();
        // The last two columns say whether the change is a deletion, and whether it enqueues.
        for (case, previous, entry, deleted, enqueues) in [
            ("created", None, &active, false, true),
            ("edited", Some(&active), &active, false, false),
            ("terminating", Some(&active), &terminating, false, true),
            (
                "still terminating",
                Some(&terminating),
                &terminating,
                false,
                false,
            ),
            ("finalized", Some(&terminating), &terminating, true, false),
            ("deleted at once", None, &active, true, true),
        ] {
            let changed = Changed {
                entry,
                previous,
                deleted,
                cluster: &cluster,
            };
            let expected = Vec::from_iter(enqueues.then(|| ObjectName::new("a", "inside")));
            assert_eq!(
                objects_if_activity_changed::<ConfigMap>(&changed),
                expected,
                "{case}"
            );
        }
    }
}
