//! Builds the table of Nodes, EndpointSlices and Services that the server streams to every node.
//!
//! The table has one *section* for each kind. Its objects are *projected*: reduced to the fields
//! that nodes need. The store keeps each section as an incrementally updated [`View`], so an object
//! is projected only when it changes.

use caravel_api::{Kind as _, Revision};
use caravel_feed::{Kind as SectionKind, Section, Table, project};
use caravel_store::{Entry, Snapshot, Store, View};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use std::marker::PhantomData;
use std::sync::Arc;

/// A kind that has a section in the table.
trait InTable: caravel_api::Kind + Clone + Default {
    const SECTION: SectionKind;
}

impl InTable for Node {
    const SECTION: SectionKind = SectionKind::Node;
}

impl InTable for EndpointSlice {
    const SECTION: SectionKind = SectionKind::EndpointSlice;
}

impl InTable for Service {
    const SECTION: SectionKind = SectionKind::Service;
}

/// The section of the kind `K`.
#[derive(Clone, Default)]
struct Projected<K> {
    section: Section,
    _kind: PhantomData<fn() -> K>,
}

fn key(entry: &Entry) -> String {
    format!("{}/{}", entry.meta.namespace, entry.meta.name)
}

impl<K: InTable> View for Projected<K> {
    type Kind = K;

    fn add(&mut self, entry: &Arc<Entry>) {
        match project(K::SECTION, &entry.json) {
            Some(json) => self
                .section
                .put(&key(entry), entry.revision.0, json.as_bytes()),
            None => self.remove(entry),
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.section.remove(&key(entry));
    }

    /// Does not remove the old object first, so that the section can compare the two projections
    /// and ignore an update that changes nothing for nodes.
    fn replace(&mut self, _: &Arc<Entry>, new: &Arc<Entry>) {
        self.add(new);
    }
}

/// Returns the table at `snapshot`. This can take long, because it may have to project every
/// object.
pub(super) fn table(snapshot: &Snapshot) -> Table {
    fn fill<K: InTable>(table: &mut Table, snapshot: &Snapshot) {
        *table.section_mut(K::SECTION) = snapshot.view::<Projected<K>>().section.clone();
    }
    let mut table = Table::default();
    table.revision = snapshot.revision().0;
    fill::<Node>(&mut table, snapshot);
    fill::<EndpointSlice>(&mut table, snapshot);
    fill::<Service>(&mut table, snapshot);
    table
}

/// Waits until a Node, EndpointSlice or Service has changed after `revision`, or until a watch
/// fails.
pub(super) async fn changed(store: &Store, revision: Revision) {
    let kinds = [
        Node::resource_type(),
        EndpointSlice::resource_type(),
        Service::resource_type(),
    ];
    let waits = kinds.map(|kind| {
        let range = kind.prefix(None);
        Box::pin(async move {
            if let Ok(mut watch) = store.watch(range, revision).await {
                let _event_or_error = watch.next().await;
            }
        })
    });
    futures::future::select_all(waits).await;
}
