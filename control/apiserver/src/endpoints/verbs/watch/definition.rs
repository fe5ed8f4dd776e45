//! Ends the watches of a custom resource when its CRD changes, because the objects might be served
//! differently from then on.
//!
//! Clients then start a new watch from the revision that they had reached. Upstream:
//! `updateCustomResourceDefinition` in `customresource_handler.go`.

use caravel_api::definition::{CustomResourceInfo, DEFINITIONS};
use caravel_api::kinds::by_resource;
use caravel_api::{KeyRange, ResourceTypeRef};
use caravel_store::{Store, Watch, WatchItem};
use futures::FutureExt;

/// A watch on the CRD of a custom resource.
pub(super) struct CrdWatch {
    store: Store,
    resource_type: ResourceTypeRef,
    changes: Watch,
}

impl CrdWatch {
    /// Starts to watch the CRD of `resource_type`. Returns `None` for a built-in kind.
    pub(super) async fn start(resource_type: &ResourceTypeRef, store: &Store) -> Option<CrdWatch> {
        let custom = resource_type.custom.as_ref()?;
        let (crd_group, crd_plural) = DEFINITIONS;
        let crd_type = by_resource(crd_group, "v1", crd_plural)?;
        let range = KeyRange::one(&crd_type.key("", &custom.definition.metadata.name));
        let changes = store.watch(range, store.snapshot().revision()).await.ok()?;
        Some(CrdWatch {
            store: store.clone(),
            resource_type: resource_type.clone(),
            changes,
        })
    }

    /// Whether the kind is still served as it was when the watch began.
    fn is_unchanged(&self) -> bool {
        let catalog = self.store.snapshot().catalog();
        let resource_type = &self.resource_type;
        let now = catalog.by_resource(
            &resource_type.group,
            &resource_type.version,
            &resource_type.plural,
        );
        // `source.since` is the revision at which the CRD's spec last changed.
        let fingerprint = |custom: &CustomResourceInfo| {
            let definition = &custom.definition;
            let names = definition.status.accepted_names.clone();
            (definition.metadata.uid.clone(), custom.source.since, names)
        };
        let (then, now) = (
            resource_type.custom.as_ref(),
            now.and_then(|resource_type| resource_type.custom.as_ref()),
        );
        then.map(|custom| fingerprint(custom)) == now.map(|custom| fingerprint(custom))
    }

    /// Waits until the kind is served differently, or is no longer served. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        while self.is_unchanged() {
            if self.changes.next().await.is_err() {
                return;
            }
        }
    }

    /// Like [`changed`](Self::changed), but checks without waiting.
    pub(super) fn has_changed(&mut self) -> bool {
        match self.changes.next().now_or_never() {
            None | Some(Ok(WatchItem::Progress(_))) => false,
            Some(_) => !self.is_unchanged(),
        }
    }
}
