//! Caches the catalog of served kinds. It is derived from a state's CRDs, and rebuilt only when one of them changes.

use caravel_api::Catalog;
use caravel_api::catalog::Stored;
use parking_lot::Mutex;

use crate::entry::Objects;

/// The most recent catalog, and the CRDs that it was built from. Shared by all states of one store.
#[derive(Default)]
pub(crate) struct Catalogs(Mutex<Option<(Objects, Catalog)>>);

impl Catalogs {
    pub fn of(&self, definitions: &Objects) -> Catalog {
        let mut last = self.0.lock();
        if let Some((known, catalog)) = &*last
            && known.ptr_eq(definitions)
        {
            return catalog.clone();
        }
        let before = last.as_ref().map(|(_, catalog)| catalog);
        let stored = definitions.values().map(|entry| Stored {
            name: &entry.meta.name,
            json: &entry.json,
            revision: entry.revision,
        });
        let catalog = Catalog::with(stored, before);
        *last = Some((definitions.clone(), catalog.clone()));
        catalog
    }
}
