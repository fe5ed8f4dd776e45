//! Looks up owners and dependents. A reference to an owner in another namespace is ignored. Anybody
//! can write any UID into an owner reference, so a tenant could otherwise attach its objects to
//! another tenant's workload.
//!
//! Controllers use these functions in place of `Cluster::owned_by` and `Cluster::by_uid`,
//! which compare only the UID.

use crate::cluster::Cluster;
use std::sync::Arc;

use caravel_api::{Kind, Meta, ObjectMetaExt};
use caravel_store::Entry;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// An object that may have dependents.
#[derive(Clone, Copy)]
pub struct OwnerId<'a> {
    /// Empty for a cluster-scoped owner, which may own objects in every namespace.
    pub namespace: &'a str,
    pub uid: &'a str,
}

impl<'a> From<&'a Meta> for OwnerId<'a> {
    fn from(meta: &'a Meta) -> Self {
        OwnerId {
            namespace: &meta.namespace,
            uid: meta.uid.as_str(),
        }
    }
}

impl<'a> From<&'a ObjectMeta> for OwnerId<'a> {
    fn from(metadata: &'a ObjectMeta) -> Self {
        OwnerId {
            namespace: metadata.namespace(),
            uid: metadata.uid(),
        }
    }
}

impl<'a> OwnerId<'a> {
    pub fn of(meta: &'a Meta) -> Self {
        meta.into()
    }

    pub fn may_own(self, dependent: &Meta) -> bool {
        self.namespace.is_empty() || self.namespace == dependent.namespace
    }

    /// This owner's dependents, of every kind.
    pub fn dependents(self, cluster: &'a Cluster) -> impl Iterator<Item = &'a Arc<Entry>> {
        let referring = cluster.owned_by(self.uid);
        referring.filter(move |entry| self.may_own(&entry.meta))
    }

    /// This owner's dependents of kind `K`, not decoded.
    pub fn entries<K: Kind>(self, cluster: &'a Cluster) -> impl Iterator<Item = &'a Arc<Entry>> {
        let kind = K::resource_type().prefix(None);
        self.dependents(cluster)
            .filter(move |entry| kind.contains(&entry.key))
    }
}

/// The object that controls `dependent`, if that object exists and is in a namespace from which it
/// may own `dependent`.
pub fn controller(cluster: &Cluster, dependent: &Meta) -> Option<Arc<Entry>> {
    let found = cluster.by_uid(&dependent.controller()?.uid)?;
    OwnerId::of(&found.meta).may_own(dependent).then_some(found)
}
