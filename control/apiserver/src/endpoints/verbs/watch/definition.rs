//! Ends watches of kinds that a definition made when the definition says something else: what follows may look another way.
//!
//! Clients go on from the same revision. Upstream: `updateCustomResourceDefinition` of `customresource_handler.go`.

use caravel_api::definition::{CustomResourceInfo, DEFINITIONS};
use caravel_api::kinds::by_resource;
use caravel_api::{KeyRange, ResourceTypeRef};
use caravel_store::{Store, Watch, WatchItem};
use futures::FutureExt;

/// The definition behind a row.
pub(super) struct Definition {
    store: Store,
    resource_type: ResourceTypeRef,
    changes: Watch,
}

impl Definition {
    /// Of a built-in kind there is none.
    pub(super) async fn behind(
        resource_type: &ResourceTypeRef,
        store: &Store,
    ) -> Option<Definition> {
        let custom = resource_type.custom.as_ref()?;
        let definitions = by_resource(DEFINITIONS.0, "v1", DEFINITIONS.1)?;
        let range = KeyRange::one(&definitions.key("", &custom.definition.metadata.name));
        let changes = store.watch(range, store.snapshot().revision()).await.ok()?;
        Some(Definition {
            store: store.clone(),
            resource_type: resource_type.clone(),
            changes,
        })
    }

    /// Is the kind served as it was when the watch began?
    fn stands(&self) -> bool {
        let catalog = self.store.snapshot().catalog();
        let resource_type = &self.resource_type;
        let now = catalog.by_resource(
            &resource_type.group,
            &resource_type.version,
            &resource_type.plural,
        );
        let basis = |custom: &CustomResourceInfo| {
            let definition = &custom.definition;
            let names = definition.status.accepted_names.clone();
            (definition.metadata.uid.clone(), custom.source.since, names)
        };
        let (then, now) = (
            resource_type.custom.as_ref(),
            now.and_then(|resource_type| resource_type.custom.as_ref()),
        );
        then.map(|custom| basis(custom)) == now.map(|custom| basis(custom))
    }

    /// Waits until the kind is served otherwise, or no more. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        while self.stands() {
            if self.changes.next().await.is_err() {
                return;
            }
        }
    }

    /// Has it changed by now?
    pub(super) fn has_changed(&mut self) -> bool {
        match self.changes.next().now_or_never() {
            None | Some(Ok(WatchItem::Progress(_))) => false,
            Some(_) => !self.stands(),
        }
    }
}
