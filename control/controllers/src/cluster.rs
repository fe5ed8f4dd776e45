//! The cluster's state as controllers may read it: by name, owner, index or view.
//!
//! There is no way to list a kind that can have many objects, so the cost of a reconcile depends
//! only on the objects that it concerns. An [`Index`] finds objects by *terms*, strings that are
//! computed from each object. A [`View`] is a value that the store derives from all objects of a
//! kind, and keeps up to date. A controller declares its indexes and views beside the code that
//! reads them.

use std::ops::Range;
use std::sync::Arc;

use caravel_api::{Catalog, Key, KeyRange, Kind, ObjectName, ResourceType, Revision, Selector};
use caravel_store::{Entry, Index, Snapshot, Undecodable, View};
use k8s_openapi::api::{apps, core, flowcontrol, networking, resource, storage};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;

/// A kind that may be listed, because a cluster or a namespace has only a few objects of it,
/// however many workloads and nodes there are.
pub trait Small: Kind {}

impl Small for apiregistration::v1::APIService {}
impl Small for apps::v1::DaemonSet {}
impl Small for core::v1::ResourceQuota {}
impl Small for flowcontrol::v1::FlowSchema {}
impl Small for networking::v1::IngressClass {}
impl Small for networking::v1::ServiceCIDR {}
impl Small for resource::v1::DeviceClass {}
impl Small for resource::v1::DeviceTaintRule {}
impl Small for storage::v1::StorageClass {}

/// A snapshot of the cluster at one revision.
#[derive(Clone, Debug)]
pub struct Cluster(Snapshot);

impl From<Snapshot> for Cluster {
    fn from(snapshot: Snapshot) -> Self {
        Cluster(snapshot)
    }
}

impl Cluster {
    pub fn revision(&self) -> Revision {
        self.0.revision()
    }

    pub fn catalog(&self) -> Catalog {
        self.0.catalog()
    }

    pub fn entry(&self, key: &Key) -> Option<Arc<Entry>> {
        self.0.entry(key)
    }

    /// Returns the decoded object. An object that exists and cannot be decoded is an error, never
    /// `None`.
    pub fn get<K: Kind>(&self, name: &ObjectName) -> Result<Option<Arc<K>>, Undecodable> {
        self.0.get(name)
    }

    /// Finds an object of any kind and namespace by its UID. To resolve an owner reference, use
    /// [`crate::query::ownership`].
    pub fn by_uid(&self, uid: &str) -> Option<Arc<Entry>> {
        self.0.by_uid(uid)
    }

    /// The objects of any kind and namespace that have an owner reference with this UID. For the
    /// dependents of an owner that exists, use [`crate::query::ownership`] instead.
    pub fn owned_by(&self, uid: &str) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        self.0.owned_by(uid)
    }

    /// The objects of any kind whose `spec.nodeName` is `node`.
    pub fn on_node(&self, node: &str) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        self.0.on_node(node)
    }

    /// The objects that have `term` in `index`, in key order. If `namespace` is `None`, all
    /// namespaces are searched.
    pub fn lookup<'a, K: Kind>(
        &'a self,
        index: &'static Index<K>,
        namespace: Option<&str>,
        term: &str,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, K> {
        self.0.lookup(index, namespace, term)
    }

    /// The objects with a term within `terms`, ordered by term.
    pub fn lookup_range<'a, K: Kind>(
        &'a self,
        index: &'static Index<K>,
        terms: Range<&str>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, K> {
        self.0.lookup_range(index, terms)
    }

    /// As [`Cluster::lookup`], for a kind that is known only at run time. `terms` computes an
    /// object's terms. `name` identifies the index, so one name must always be passed with the same
    /// `terms`.
    pub fn search<'a, F>(
        &'a self,
        resource_type: &ResourceType,
        name: &str,
        terms: &F,
        term: &str,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, F>
    where
        F: Fn(&Arc<Entry>) -> Vec<String> + Clone + Send + Sync + 'static,
    {
        self.0
            .search(&resource_type.prefix(None), name, terms, term)
    }

    /// The objects of a namespace that `selector` matches, in key order.
    pub fn select<'a, 's, K: Kind>(
        &'a self,
        namespace: &str,
        selector: &'s Selector,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, 's, K> {
        self.0
            .select(&K::resource_type().prefix(Some(namespace)), selector)
    }

    /// As [`Cluster::select`], among the objects without a controlling owner.
    pub fn select_orphans<'a, 's, K: Kind>(
        &'a self,
        namespace: &str,
        selector: &'s Selector,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, 's, K> {
        self.0
            .select_orphans(&K::resource_type().prefix(Some(namespace)), selector)
    }

    /// The objects of all kinds that have an owner reference to this group and kind.
    pub fn owned_by_kind(&self, group: &str, kind: &str) -> Vec<&Arc<Entry>> {
        let term = format!("{group}/{kind}");
        let catalog = self.catalog();
        let search = |resource_type: &ResourceType| {
            self.0.search(
                &resource_type.prefix(None),
                "owner kind",
                &owner_kinds,
                &term,
            )
        };
        catalog
            .stored()
            .flat_map(|resource_type| search(resource_type))
            .collect()
    }

    pub fn view<V: View>(&self) -> Arc<V> {
        self.0.view()
    }

    /// How many objects of a kind there are, in one namespace or in all namespaces.
    pub fn count_of(&self, resource_type: &ResourceType, namespace: Option<&str>) -> usize {
        match namespace {
            Some(namespace) => self.0.count_in(resource_type, namespace),
            None => self.0.count(&resource_type.prefix(None)),
        }
    }

    /// All decodable objects of a [`Small`] kind, in one namespace or in all namespaces.
    pub fn list_small_kind<K: Small>(
        &self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Arc<K>> + use<'_, K> {
        decoded(self.0.list(&K::resource_type().prefix(namespace)))
    }

    /// The names of all `K` in a namespace. Use this method only to enqueue those objects after a
    /// change to the Namespace itself.
    pub(crate) fn names_to_wake<K: Kind>(&self, namespace: &str) -> Vec<ObjectName> {
        let entries = self.0.list(&K::resource_type().prefix(Some(namespace)));
        entries.map(|entry| entry.key.object()).collect()
    }

    /// The contents of a namespace or CRD that is being deleted, for the controller that deletes them all.
    pub(crate) fn contents_to_delete(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        self.0.list(range)
    }
}

/// The `group/kind` of each owner. To keep the index small, it includes only API groups with a dot
/// in their name, which all CRDs' groups have.
fn owner_kinds(entry: &Arc<Entry>) -> Vec<String> {
    let owners = entry.meta.owners.iter();
    owners
        .filter_map(|owner| Some((owner.api_version.split_once('/')?.0, &owner.kind)))
        .filter(|(group, _)| group.contains('.'))
        .map(|(group, kind)| format!("{group}/{kind}"))
        .collect()
}

/// Decodes entries, and skips those that cannot be decoded, so that one bad object does not stop the reconcile of
/// others.
pub fn decoded<'a, K: Kind, I: IntoIterator<Item = &'a Arc<Entry>>>(
    entries: I,
) -> impl Iterator<Item = Arc<K>> + use<'a, K, I> {
    entries.into_iter().filter_map(|entry| {
        let log = |error: &Undecodable| tracing::warn!(%error, "skipping an object");
        entry.decode::<K>().inspect_err(log).ok()
    })
}
