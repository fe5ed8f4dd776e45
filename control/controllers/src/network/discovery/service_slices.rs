//! Finds the EndpointSlices of a Service, and the Service of an EndpointSlice, by the label that
//! links them. It also builds the labels and metadata of new slices.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{Kind, Meta, ObjectMetaExt, ObjectName};
use caravel_net::SERVICE_NAME_LABEL;
use caravel_store::{Entry, Index};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::query::summary::entries_before_and_after;
use crate::workload::adoption;

pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";

static BY_SERVICE: Index<EndpointSlice> =
    Index::of_meta(|meta| Vec::from_iter(meta.labels.get(SERVICE_NAME_LABEL).cloned()));

/// All EndpointSlices of a Service, whichever controller manages them.
pub fn all<'a>(
    cluster: &'a Cluster,
    service: &ObjectName,
) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
    cluster.lookup(&BY_SERVICE, Some(&service.namespace), &service.name)
}

/// The Service's slices whose `managed-by` label is `manager`, and that are not being deleted.
pub fn managed(cluster: &Cluster, service: &ObjectName, manager: &str) -> Vec<Arc<EndpointSlice>> {
    all(cluster, service)
        .filter(|entry| is_managed_by(&entry.meta, manager) && !entry.meta.is_terminating())
        .filter_map(|entry| entry.decode().ok())
        .collect()
}

/// Returns the Services that a changed slice belonged to before and after the change. If `manager`
/// is given, slices with another `managed-by` label are ignored.
pub fn services(changed: &Changed<'_>, manager: Option<&str>) -> Vec<ObjectName> {
    let versions = entries_before_and_after(changed).into_iter().flatten();
    let mut names: Vec<_> = versions
        .filter(|entry| manager.is_none_or(|manager| is_managed_by(&entry.meta, manager)))
        .filter_map(|entry| entry.meta.labels.get(SERVICE_NAME_LABEL))
        .map(|service| ObjectName::new(&changed.meta().namespace, service))
        .collect();
    names.dedup();
    names
}

/// Adds to `inherited` the labels that link a slice to its Service and its manager.
pub fn labels(
    mut inherited: BTreeMap<String, String>,
    service: &str,
    manager: &str,
) -> BTreeMap<String, String> {
    inherited.insert(SERVICE_NAME_LABEL.to_owned(), service.to_owned());
    inherited.insert(MANAGED_BY.to_owned(), manager.to_owned());
    inherited
}

/// The metadata of a new slice. Its owner is a Service or that Service's Endpoints.
pub fn metadata(owner: &impl Kind, labels: BTreeMap<String, String>) -> ObjectMeta {
    ObjectMeta {
        generate_name: Some(format!("{}-", owner.metadata().name())),
        namespace: owner.metadata().namespace.clone(),
        labels: Some(labels),
        owner_references: Some(vec![adoption::controller_reference(owner)]),
        ..ObjectMeta::default()
    }
}

fn is_managed_by(meta: &Meta, manager: &str) -> bool {
    meta.labels.get(MANAGED_BY).is_some_and(|by| by == manager)
}
