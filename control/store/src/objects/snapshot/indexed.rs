//! Reads a snapshot through its indexes and views.
//!
//! A *view* is a value that is derived from all objects of one kind. `get_or_create_view` builds it
//! at its first use, from an *update* function that applies one changed object to the view.
//!
//! An *index* is a view (of the type `Postings`) that maps strings such as `app=web`, its *terms*,
//! to the objects that have them. A query is a list of *groups* of terms, and a match needs one
//! term of each group. The selector `app=web,tier in (a,b)` gives the groups `[app=web]` and
//! `[tier=a, tier=b]`. A selector without `=` or `in` gives no group.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use caravel_api::selector::Selector;
use caravel_api::{Key, KeyRange, Kind, ResourceType};

use super::Snapshot;
use crate::objects::entry::Entry;
use crate::objects::query::index::{Index, Postings, label_terms, required_terms};
use crate::objects::query::view::{self, Id, Update, View};
use crate::objects::state::single_kind;

type OldAndNew = (Option<Arc<Entry>>, Option<Arc<Entry>>);

impl Snapshot {
    /// The objects that have `term` in `index`, of one namespace or all, in key order.
    pub fn lookup<'a, K: Kind>(
        &'a self,
        index: &'static Index<K>,
        namespace: Option<&str>,
        term: &str,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, K> {
        let range = K::resource_type().prefix(namespace);
        self.entries(self.postings(index).matching(&range, query_for(term)))
    }

    /// The objects with a term within `terms`, ordered by term. An object is returned once for each
    /// such term.
    pub fn lookup_range<'a, K: Kind>(
        &'a self,
        index: &'static Index<K>,
        terms: Range<&str>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, K> {
        self.entries(self.postings(index).between(terms.start, terms.end))
    }

    /// The objects of `range` that `selector` matches, in key order. If the selector has no `=` or
    /// `in` requirement, the label index cannot help, and the whole range is scanned.
    pub fn select<'a, 's>(
        &'a self,
        range: &KeyRange,
        selector: &'s Selector,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, 's> {
        let groups = required_terms(selector);
        // Each kind has its own label index, so only a range within one kind can use it.
        let kind = single_kind(range).filter(|_| !groups.is_empty());
        let indexed = kind.map(|kind| {
            let make_update = || index_update(|entry| label_terms(&entry.meta));
            let postings = self.get_or_create_view::<Postings>(kind, Id::Labels, make_update);
            self.entries(postings.matching(range, groups))
        });
        // Without an index, scan the range, unless the selector is the one that matches nothing.
        let needs_scan = indexed.is_none() && *selector != Selector::nothing();
        let scanned = needs_scan.then(|| self.list(range));
        // At most one of the two iterators exists. Chaining them gives both cases the same type.
        let candidates = indexed.into_iter().flatten();
        candidates
            .chain(scanned.into_iter().flatten())
            .filter(move |entry| selector.matches(&entry.meta.labels))
    }

    /// As [`Snapshot::select`], but only for *orphans*, the objects without a controller. `range`
    /// must be within one kind.
    pub fn select_orphans<'a, 's>(
        &'a self,
        range: &KeyRange,
        selector: &'s Selector,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, 's> {
        // Every orphan gets this term, and every query requires it. So the index can serve even a
        // selector that gives no group.
        const ANY_ORPHAN: &str = "";
        let terms = |entry: &Arc<Entry>| match entry.meta.controller() {
            Some(_) => Vec::new(),
            None => [label_terms(&entry.meta), vec![ANY_ORPHAN.to_owned()]].concat(),
        };
        let postings = single_kind(range).map_or_else(Arc::default, |kind| {
            self.get_or_create_view::<Postings>(kind, Id::Orphans, || index_update(terms))
        });
        let mut groups = required_terms(selector);
        groups.push(vec![ANY_ORPHAN.to_owned()]);
        let orphans = self.entries(postings.matching(range, groups));
        orphans.filter(move |entry| selector.matches(&entry.meta.labels))
    }

    /// As [`Snapshot::lookup`], for a kind that is known only at run time. Nothing is found unless
    /// `range` is within one kind.
    ///
    /// The function `terms` computes an object's terms. `name` identifies the index within the
    /// kind, so the same name must always be used with the same function.
    pub fn search<'a, F>(
        &'a self,
        range: &KeyRange,
        name: &str,
        terms: &F,
        term: &str,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a, F>
    where
        F: Fn(&Arc<Entry>) -> Vec<String> + Clone + Send + Sync + 'static,
    {
        let postings = single_kind(range).map_or_else(Arc::default, |kind| {
            let make_update = || index_update(terms.clone());
            self.get_or_create_view::<Postings>(kind, Id::Named(name.into()), make_update)
        });
        self.entries(postings.matching(range, query_for(term)))
    }

    /// The view `V` of this snapshot.
    pub fn view<V: View>(&self) -> Arc<V> {
        let make_update = || {
            view::update(|view: &mut V, old, new| match (old, new) {
                (Some(old), Some(new)) => view.replace(old, new),
                (Some(old), None) => view.remove(old),
                (None, Some(new)) => view.add(new),
                (None, None) => {}
            })
        };
        let kind = V::Kind::resource_type().prefix(None);
        self.get_or_create_view(&kind.start, Id::Type(TypeId::of::<V>()), make_update)
    }

    /// How many objects of a kind are in `namespace`.
    pub fn count_in(&self, resource_type: &ResourceType, namespace: &str) -> usize {
        let make_update = || {
            view::update(|counts: &mut imbl::OrdMap<String, usize>, old, new| {
                let (entry, step) = match (old, new) {
                    (None, Some(new)) => (new, 1),
                    (Some(old), None) => (old, -1),
                    _ => return,
                };
                let namespace = entry.key.object().namespace;
                let old_count = counts.get(&namespace).copied().unwrap_or(0);
                match old_count.saturating_add_signed(step) {
                    0 => counts.remove(&namespace),
                    count => counts.insert(namespace, count),
                };
            })
        };
        let kind = resource_type.prefix(None).start;
        let counts =
            self.get_or_create_view::<imbl::OrdMap<String, usize>>(&kind, Id::Counts, make_update);
        counts.get(namespace).copied().unwrap_or(0)
    }

    /// The old and the new entry of each key that differs from `earlier`. Only the differences are read.
    pub fn changes_since(&self, earlier: &Snapshot) -> Vec<OldAndNew> {
        let kinds = self.state.kinds().chain(earlier.state.kinds());
        let kinds: BTreeSet<_> = kinds.map(|(kind, _)| kind).collect();
        let mut changes = Vec::new();
        for kind in kinds {
            let objects = |of: &Snapshot| of.state.kind(kind).cloned().unwrap_or_default();
            let (from, to) = (objects(earlier), objects(self));
            let owned = view::changes(&from, &to).map(|(old, new)| (old.cloned(), new.cloned()));
            changes.extend(owned);
        }
        changes
    }

    /// Brings all views up to this snapshot, and drops the views that were not read during the last
    /// `idle_limit` calls of this method. This can take a long time.
    pub(crate) fn maintain_views(&self, idle_limit: u32) {
        let objects_of = |kind: &str| self.state.kind(kind).cloned();
        let views = &self.state.views;
        views.maintain(self.revision(), objects_of, idle_limit);
    }

    fn postings<K: Kind>(&self, index: &'static Index<K>) -> Arc<Postings> {
        let id = Id::Static(std::ptr::from_ref(index).addr());
        let make_update = || index_update(|entry| index.terms(entry));
        self.get_or_create_view(&K::resource_type().prefix(None).start, id, make_update)
    }

    /// Returns the view `id` of the kind with the key prefix `kind`. `make_update` builds the
    /// function that applies a changed object to the view. It is called only if the store does not
    /// have that view yet.
    fn get_or_create_view<V: Default + Send + Sync + 'static>(
        &self,
        kind: &str,
        id: Id,
        make_update: impl FnOnce() -> Update,
    ) -> Arc<V> {
        let Some(objects) = self.state.kind(kind).filter(|objects| !objects.is_empty()) else {
            return Arc::default();
        };
        let view_key = (Arc::from(kind), id);
        // `self.views` caches the views that this snapshot has read. On a miss, take the view that
        // all snapshots share, and bring it to this snapshot's revision.
        let already_read = self.views.lock().get(&view_key).cloned();
        let value = already_read.unwrap_or_else(|| {
            let slot = self.state.views.slot(&view_key, make_update);
            let value = slot.read(objects, self.revision());
            self.views.lock().insert(view_key, value.clone());
            value
        });
        value.downcast().unwrap_or_default()
    }

    fn entries<I: Iterator<Item = Key>>(
        &self,
        keys: I,
    ) -> impl Iterator<Item = &Arc<Entry>> + use<'_, I> {
        keys.filter_map(|key| self.state.get(&key))
    }
}

/// The query for the objects that have `term`: one group with one term.
fn query_for(term: &str) -> Vec<Vec<String>> {
    vec![vec![term.to_owned()]]
}

fn index_update(terms: impl Fn(&Arc<Entry>) -> Vec<String> + Send + Sync + 'static) -> Update {
    view::update(move |postings: &mut Postings, old, new| postings.change(&terms, old, new))
}

#[cfg(test)]
mod tests;
