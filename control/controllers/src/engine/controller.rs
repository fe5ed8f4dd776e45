//! The definition of a controller: its name, its event handlers and its reconcile function.
//! [`crate::CONTROLLERS`] lists all controllers.
//!
//! A *key* is the namespace and name that a controller reconciles. A *wake* is an event handler,
//! which maps a changed object to the keys to enqueue. A reconcile only returns a *plan*, the list
//! of writes that the engine then applies.

use caravel_api::{Kind, Meta, ObjectName, Revision};
use caravel_store::{Entry, Undecodable};
use jiff::Timestamp;
use std::sync::Arc;

use crate::cluster::Cluster;
use crate::engine::writes::action::Plan;
use crate::engine::writes::outcomes::Outcomes;
use crate::engine::writes::payload::is_slow_to_encode;
use crate::settings::Settings;

/// The inputs of a reconcile besides the cluster's state.
pub struct ReconcileContext<'a> {
    /// The outcomes of the previous plan for the same key, such as the errors of its writes.
    pub last: &'a Outcomes,
    /// The current time, in whole seconds.
    pub now: Timestamp,
    pub settings: &'a Settings,
    /// When this server became the leader. It observed nothing before then, so a grace period must
    /// not be counted from an earlier time.
    pub leader_since: Timestamp,
    /// Returns when this leader first saw a revision. The result comes from this server's clock,
    /// so it can be compared with `now` even if that clock is wrong.
    pub first_seen: &'a dyn Fn(Revision) -> Timestamp,
}

/// The input of a [`Wake`]: a change to one object. `cluster` is the newest state, and may contain
/// later changes.
pub struct Changed<'a> {
    pub entry: &'a Arc<Entry>,
    pub previous: Option<&'a Arc<Entry>>,
    pub deleted: bool,
    pub cluster: &'a Cluster,
}

impl Changed<'_> {
    pub fn meta(&self) -> &Meta {
        &self.entry.meta
    }

    pub fn name(&self) -> ObjectName {
        ObjectName::new(
            self.entry.meta.namespace.clone(),
            self.entry.meta.name.clone(),
        )
    }
}

/// An event handler: it maps a change to an object of one kind to the keys to reconcile. If `kind`
/// returns `None`, the handler runs for every kind.
pub struct Wake {
    pub kind: fn() -> Option<&'static caravel_api::ResourceType>,
    pub keys: fn(&Changed<'_>) -> Vec<ObjectName>,
    /// A kind of which at least one object must exist for this wake to run. See [`Wake::if_any`].
    required_kind: fn() -> Option<&'static caravel_api::ResourceType>,
}

impl Wake {
    /// Skips this wake while the cluster has no object of kind `K`. Use this if the wake returns
    /// the keys of `K` objects. There is nothing to reconcile until such an object is created, and
    /// its creation enqueues its key anyway.
    pub const fn if_any<K: Kind>(self) -> Wake {
        Wake {
            required_kind: || Some(K::resource_type()),
            ..self
        }
    }

    pub(crate) fn applies(&self, cluster: &Cluster) -> bool {
        (self.required_kind)().is_none_or(|kind| cluster.count_of(kind, None) > 0)
    }
}

/// Wakes on changes of one kind.
pub const fn on<K: Kind>(keys: fn(&Changed<'_>) -> Vec<ObjectName>) -> Wake {
    Wake {
        kind: || Some(K::resource_type()),
        required_kind: || None,
        keys,
    }
}

/// Wakes on changes of any kind.
pub const fn on_any(keys: fn(&Changed<'_>) -> Vec<ObjectName>) -> Wake {
    Wake {
        kind: || None,
        required_kind: || None,
        keys,
    }
}

/// Returns the key of the changed object itself.
pub fn itself(changed: &Changed<'_>) -> Vec<ObjectName> {
    vec![changed.name()]
}

/// Returns the key of the changed object's controlling owner, if that is of kind `K`, both before
/// and after the change. As in upstream, the owner reference may have any `apiVersion`.
pub fn its_controller<K: Kind>(changed: &Changed<'_>) -> Vec<ObjectName> {
    let mut owners = Vec::new();
    for meta in [
        Some(&changed.entry.meta),
        changed.previous.map(|entry| &entry.meta),
    ]
    .into_iter()
    .flatten()
    {
        if let Some(owner) = meta
            .controller()
            .filter(|owner| owner.kind == K::resource_type().kind)
        {
            let name = ObjectName::new(meta.namespace.clone(), owner.name.clone());
            if !owners.contains(&name) {
                owners.push(name);
            }
        }
    }
    owners
}

/// A controller's definition. The engine gives each controller a work queue and a loop of its own.
pub struct Controller {
    pub name: &'static str,
    /// The service account in kube-system that the controller writes as. It is also the `source` of its Events.
    pub identity: &'static str,
    /// The number of keys that are processed concurrently. The work queue may exceed this number,
    /// so that the slow keys of one namespace do not block other namespaces.
    pub workers: usize,
    pub wakes: &'static [Wake],
    pub reconcile: fn(&Cluster, &ObjectName, &ReconcileContext<'_>) -> Result<Plan, Undecodable>,
}

impl Controller {
    /// Whether `key` names a [large](Entry::is_large) object of a kind that this controller reads.
    /// The engine limits how many such keys are reconciled at once, to bound its memory.
    pub(crate) fn has_large_object(&self, cluster: &Cluster, key: &ObjectName) -> bool {
        // The limit protects the leader from tenants' objects. Cluster-scoped objects are exempt,
        // because only administrators write them.
        !key.namespace.is_empty() && self.objects(cluster, key).any(|entry| entry.is_large())
    }

    /// The objects named `key`, of the kinds that this controller reads.
    pub(crate) fn objects(
        &self,
        cluster: &Cluster,
        key: &ObjectName,
    ) -> impl Iterator<Item = Arc<Entry>> {
        let kinds = self.wakes.iter().filter_map(|wake| (wake.kind)());
        kinds.filter_map(|kind| cluster.entry(&kind.key(&key.namespace, &key.name)))
    }

    /// Whether `key` names an object that is [slow to encode](is_slow_to_encode), of a kind that
    /// this controller reads.
    pub(crate) fn has_slow_object(&self, cluster: &Cluster, key: &ObjectName) -> bool {
        self.objects(cluster, key)
            .any(|entry| is_slow_to_encode(&entry))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    #[tokio::test]
    async fn an_owner_reference_with_an_old_api_version_enqueues_the_owner() {
        let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: a, ownerReferences: [{apiVersion: extensions/v1beta1, kind: ReplicaSet, name: r, uid: r, controller: true}]}}";
        let cluster = Cluster::from(crate::testing::cluster(&[pod]).await.0.snapshot());
        let changed = Changed {
            entry: &cluster.entry(&Pod::resource_type().key("a", "p")).unwrap(),
            previous: None,
            deleted: false,
            cluster: &cluster,
        };
        assert_eq!(
            its_controller::<ReplicaSet>(&changed),
            [ObjectName::new("a", "r")]
        );
    }
}
