//! Views: values derived from all objects of one kind, such as an index or a sum, and updated
//! incrementally.
//!
//! A view is brought up to date when it is read, from the difference between two versions of the
//! kind's objects. [`Objects`] is a persistent map, so that difference is cheap to find. For
//! example, if a view was last read at revision 10 and two pods have changed by revision 50, a read
//! at 50 processes only those two pods. So a view is exact for the snapshot that reads it, costs
//! nothing if nobody reads it, and decodes no object while Raft applies an entry. See ADR 38.
//!
//! [`Views`] has one [`Slot`] for each view. The slot holds the view's newest value, and the
//! [`Update`] function that computes the next value.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::iter::once;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use caravel_api::{Kind, Revision};
use caravel_host::blocking;
use imbl::ordmap::DiffItem;
use parking_lot::{Mutex, RwLock};

use crate::objects::entry::{Entry, Objects};

/// An update of up to this many objects runs directly on an async worker. A larger one is treated
/// as blocking work.
const SMALL_UPDATE: u64 = 256;
/// Even a few objects take long to decode if they are large. So an update becomes blocking work
/// once it has met this many bytes of JSON.
const SMALL_UPDATE_BYTES: usize = 256 << 10;
/// How long an async worker waits for another thread's update before it treats the wait as blocking
/// work, which moves its other tasks to another thread.
const SHORT_WAIT: Duration = Duration::from_millis(1);

/// An aggregate over all objects of a kind. It is cloned for each snapshot, so it should use the
/// persistent collections of `imbl`.
///
/// `remove` must undo `add`, and the result must not depend on the order of the calls.
pub trait View: Clone + Default + Send + Sync + 'static {
    type Kind: Kind;

    fn add(&mut self, entry: &Arc<Entry>);

    fn remove(&mut self, entry: &Arc<Entry>);

    fn replace(&mut self, old: &Arc<Entry>, new: &Arc<Entry>) {
        self.remove(old);
        self.add(new);
    }
}

/// Identifies a view among those of its kind.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Id {
    Type(TypeId),
    /// An index that is declared as a `static`, identified by its address.
    Static(usize),
    Named(Arc<str>),
    /// The index of all objects by their labels.
    Labels,
    /// The label index of the objects without a controller.
    Orphans,
    /// The number of objects in each namespace.
    Counts,
}

pub(crate) type Value = Arc<dyn Any + Send + Sync>;
/// Computes a view's new value from its old value, if there is one, and the old and new objects.
pub(crate) type Update = Box<dyn Fn(Option<Value>, &Objects, &Objects) -> Value + Send + Sync>;

/// The [`Update`] that calls `change` with the old and the new entry of each key that differs.
pub(crate) fn update<V: Clone + Default + Send + Sync + 'static>(
    change: impl Fn(&mut V, Option<&Arc<Entry>>, Option<&Arc<Entry>>) + Send + Sync + 'static,
) -> Update {
    Box::new(move |untyped, from, to| {
        let old_value = untyped.and_then(|value| value.downcast::<V>().ok());
        let mut value = old_value.unwrap_or_default();
        let mut apply = |(old, new)| change(Arc::make_mut(&mut value), old, new);
        let (mut rest, mut bytes) = (changes(from, to), 0);
        while let Some(pair @ (old, new)) = rest.next() {
            let entries = old.into_iter().chain(new);
            bytes += entries.map(|entry| entry.json.len()).sum::<usize>();
            if bytes > SMALL_UPDATE_BYTES {
                blocking(|| once(pair).chain(rest).for_each(apply));
                break;
            }
            apply(pair);
        }
        value
    })
}

/// The old and the new entry of each key that differs. Subtrees that both maps share are skipped.
pub(crate) fn changes<'a>(
    from: &'a Objects,
    to: &'a Objects,
) -> impl Iterator<Item = (Option<&'a Arc<Entry>>, Option<&'a Arc<Entry>>)> {
    from.diff(to).map(|difference| match difference {
        DiffItem::Add(_, new) => (None, Some(new)),
        DiffItem::Update {
            old: (_, old),
            new: (_, new),
        } => (Some(old), Some(new)),
        DiffItem::Remove(_, old) => (Some(old), None),
    })
}

/// A view's value, with the objects and the revision that it was computed from.
#[derive(Clone, Default)]
struct Version {
    objects: Objects,
    revision: Revision,
    value: Option<Value>,
}

/// One view, at the newest revision at which it was read.
pub(crate) struct Slot {
    update: Update,
    newest: Mutex<Version>,
    /// Calls of [`Views::maintain`] since the last read.
    idle_rounds: AtomicU32,
}

impl Slot {
    /// Returns the view's value for `objects`, which are the kind's objects at `revision`.
    pub fn read(&self, objects: &Objects, revision: Revision) -> Value {
        self.idle_rounds.store(0, Ordering::Relaxed);
        if let Some(mut newest) = self.newest.try_lock_for(SHORT_WAIT) {
            // Estimate the size of the update without computing it. The number of changed objects
            // is at most the number of objects in both maps, and at most the number of revisions
            // between the maps.
            let objects_at_most = (objects.len() + newest.objects.len()) as u64;
            let changes_at_most = objects_at_most.min(revision.0.abs_diff(newest.revision.0));
            if changes_at_most <= SMALL_UPDATE || newest.objects.ptr_eq(objects) {
                return self.advance(&mut newest, objects, revision);
            }
        }
        // The update is large, or another thread is updating the view.
        blocking(|| self.advance(&mut self.newest.lock(), objects, revision))
    }

    fn advance(&self, newest: &mut Version, objects: &Objects, revision: Revision) -> Value {
        // For an older snapshot, undo the later changes in a copy of the value. The copy is not
        // kept.
        if revision < newest.revision {
            return (self.update)(newest.value.clone(), &newest.objects, objects);
        }
        // The version is taken out of the slot, so that a panic leaves an empty view and not a
        // half-updated one.
        let from = std::mem::take(newest);
        let value = match from.value {
            // No object of this kind has changed.
            Some(value) if from.objects.ptr_eq(objects) => value,
            value => (self.update)(value, &from.objects, objects),
        };
        *newest = Version {
            objects: objects.clone(),
            revision,
            value: Some(value.clone()),
        };
        value
    }
}

/// A kind's key prefix, and one of its views.
pub(crate) type Name = (Arc<str>, Id);

/// Every view that was read recently. All snapshots of one store share this map.
#[derive(Default)]
pub(crate) struct Views(RwLock<HashMap<Name, Arc<Slot>>>);

impl Views {
    pub fn slot(&self, name: &Name, make_update: impl FnOnce() -> Update) -> Arc<Slot> {
        if let Some(slot) = self.0.read().get(name) {
            return slot.clone();
        }
        let new_slot = || {
            Arc::new(Slot {
                update: make_update(),
                newest: Mutex::default(),
                idle_rounds: AtomicU32::new(0),
            })
        };
        let mut slots = self.0.write();
        slots.entry(name.clone()).or_insert_with(new_slot).clone()
    }

    pub fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Updates every view, because an outdated view keeps old objects in memory. Drops a view if
    /// its kind has no objects, or if it was not read during the last `idle_limit` calls of this
    /// method.
    pub fn maintain(
        &self,
        revision: Revision,
        objects_of: impl Fn(&str) -> Option<Objects>,
        idle_limit: u32,
    ) {
        let slots = self.0.read().clone();
        for (name, slot) in slots {
            let idle_rounds = slot.idle_rounds.fetch_add(1, Ordering::Relaxed);
            let (kind_prefix, _) = &name;
            match objects_of(kind_prefix) {
                Some(objects) if idle_rounds < idle_limit && !objects.is_empty() => {
                    let mut newest = slot.newest.lock();
                    if newest.revision < revision {
                        slot.advance(&mut newest, &objects, revision);
                    }
                }
                _ => {
                    self.0.write().remove(&name);
                }
            }
        }
    }
}
