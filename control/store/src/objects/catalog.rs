//! Caches the catalog of served kinds. The catalog is derived from the CRDs of a state, and is
//! rebuilt only when a CRD changes.
//!
//! A *state* is all objects of the cluster at one revision.

use caravel_api::Catalog;
use caravel_api::catalog::Stored;
use parking_lot::Mutex;

use crate::objects::entry::Objects;

/// The most recent catalog, and the CRDs that it was built from. This cache is shared by all states
/// of one store.
#[derive(Default)]
pub(crate) struct Catalogs(Mutex<Option<(Objects, Catalog)>>);

impl Catalogs {
    /// Returns the catalog of the built-in kinds and these CRDs.
    pub fn of(&self, crds: &Objects) -> Catalog {
        let mut last = self.0.lock();
        if let Some((known, catalog)) = &*last
            && known.ptr_eq(crds)
        {
            return catalog.clone();
        }
        let previous = last.as_ref().map(|(_, catalog)| catalog);
        let stored = crds.values().map(|entry| Stored {
            name: &entry.meta.name,
            json: &entry.json,
            revision: entry.revision,
        });
        let catalog = Catalog::with(stored, previous);
        *last = Some((crds.clone(), catalog.clone()));
        catalog
    }
}
