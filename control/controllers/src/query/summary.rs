//! Summaries: the few fields of an object that a controller reads. The summaries of all objects of
//! a kind are kept in a `View`, a value that the store updates at each change, so that
//! reconciles need not decode the objects again.
//!
//! A controller that reads summaries should enqueue its keys whenever [`Summary::has_changed`] is
//! true. It can ignore all other changes.

use std::sync::Arc;

use caravel_api::{Kind, ObjectName};
use caravel_store::{Entry, View};
use imbl::OrdMap;

use crate::engine::controller::Changed;

pub trait Summary: PartialEq + Send + Sync + Sized + 'static {
    type Kind: Kind;

    /// Summarizes an object. Returns `None` for one that the controller ignores.
    fn of(object: &Self::Kind) -> Option<Self>;

    fn has_changed(changed: &Changed<'_>) -> bool {
        let [before, after] =
            before_and_after(changed).map(|object| object.as_deref().and_then(Self::of));
        before != after
    }
}

/// The object before and after a change. Each is `None` if the object did not exist then, or cannot
/// be decoded.
pub fn before_and_after<K: Kind>(changed: &Changed<'_>) -> [Option<Arc<K>>; 2] {
    entries_before_and_after(changed).map(|entry| entry?.decode().ok())
}

/// The stored object before and after a change, without decoding it.
pub fn entries_before_and_after<'a>(changed: &Changed<'a>) -> [Option<&'a Arc<Entry>>; 2] {
    if changed.deleted {
        [changed.previous.or(Some(changed.entry)), None]
    } else {
        [changed.previous, Some(changed.entry)]
    }
}

/// Whether the object was created or deleted, or its `fields` have changed.
pub fn fields_changed<K: Kind, T: PartialEq>(
    changed: &Changed<'_>,
    fields: impl Fn(&K) -> T,
) -> bool {
    let [before, after] =
        before_and_after(changed).map(|object| object.map(|object| fields(&object)));
    before != after
}

/// The view of all summaries of one type, by name.
#[derive(Debug, PartialEq)]
pub struct Summaries<S>(OrdMap<ObjectName, Arc<S>>);

impl<S> Summaries<S> {
    pub fn get(&self, name: &ObjectName) -> Option<&S> {
        self.0.get(name).map(Arc::as_ref)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&ObjectName, &S)> {
        self.0.iter().map(|(name, summary)| (name, &**summary))
    }

    pub fn values(&self) -> impl Iterator<Item = &S> {
        self.0.values().map(Arc::as_ref)
    }
}

impl<S> Default for Summaries<S> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<S> Clone for Summaries<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: Summary> View for Summaries<S> {
    type Kind = S::Kind;

    fn add(&mut self, entry: &Arc<Entry>) {
        if let Some(summary) = entry.decode().ok().and_then(|object| S::of(&object)) {
            self.0.insert(entry.key.object(), Arc::new(summary));
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.0.remove(&entry.key.object());
    }
}
