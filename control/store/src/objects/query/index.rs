//! Secondary indexes. An index maps a *term*, a string such as `app=web` or a PVC's name, to the
//! objects of one kind that have it.
//!
//! An index is a [view](crate::objects::query::view): it is brought up to date when it is read.
//! Declare an index as a `static` beside the code that reads it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Bound;
use std::sync::Arc;

use caravel_api::selector::{Operator, Selector};
use caravel_api::{Key, KeyRange, Kind, Meta};
use imbl::OrdSet;

use crate::objects::entry::Entry;
use crate::objects::query::visits;

/// The most requirements of a selector that are looked up in the index. Further ones are only
/// tested on the objects that were found.
const MAX_INDEXED_REQUIREMENTS: usize = 8;

/// An index of the objects of kind `K`. Declare it as a `static`: its address identifies it.
pub struct Index<K>(Source<K>);

enum Source<K> {
    Object(fn(&K) -> Vec<String>),
    Meta(fn(&Meta) -> Vec<String>),
    Entry(fn(&Arc<Entry>) -> Vec<String>),
}

impl<K: Kind> Index<K> {
    /// An index whose terms are computed from the typed object. An object that cannot be decoded
    /// has no terms.
    pub const fn new(terms_of: fn(&K) -> Vec<String>) -> Self {
        Index(Source::Object(terms_of))
    }

    /// An index whose terms are computed from the metadata. It is the cheapest, because nothing is
    /// decoded.
    pub const fn of_meta(terms_of: fn(&Meta) -> Vec<String>) -> Self {
        Index(Source::Meta(terms_of))
    }

    /// An index whose function gets the stored JSON, and can decode only some objects, or only a
    /// part of each.
    pub const fn of_entry(terms_of: fn(&Arc<Entry>) -> Vec<String>) -> Self {
        Index(Source::Entry(terms_of))
    }

    pub fn terms(&self, entry: &Arc<Entry>) -> Vec<String> {
        match self.0 {
            Source::Object(terms_of) => entry
                .decode::<K>()
                .map_or_else(|_| Vec::new(), |object| terms_of(&object)),
            Source::Meta(terms_of) => terms_of(&entry.meta),
            Source::Entry(terms_of) => terms_of(entry),
        }
    }
}

/// The terms of the label index.
pub fn label_terms(meta: &Meta) -> Vec<String> {
    let labels = meta.labels.iter();
    labels.map(|(key, value)| label_term(key, value)).collect()
}

pub fn label_term(key: &str, value: &str) -> String {
    format!("{key}={value}")
}

/// Returns one group of label terms for each `=` or `in` requirement. A matching object has at
/// least one term of every group.
pub fn required_terms(selector: &Selector) -> Vec<Vec<String>> {
    let requirements = selector.requirements.iter();
    requirements
        .filter(|requirement| matches!(requirement.operator, Operator::Equals | Operator::In))
        .take(MAX_INDEXED_REQUIREMENTS)
        .map(|requirement| {
            let values = requirement.values.iter();
            values
                .map(|value| label_term(&requirement.key, value))
                .collect()
        })
        .collect()
}

/// The contents of an index: its pairs of term and key, in order.
#[derive(Clone, Default)]
pub(crate) struct Postings(OrdSet<(Arc<str>, Key)>);

impl Postings {
    /// Replaces the terms of an object's `old` version with those of its `new` version. `old` is
    /// `None` for a creation, and `new` is `None` for a deletion.
    pub fn change(
        &mut self,
        terms_of: impl Fn(&Arc<Entry>) -> Vec<String>,
        old: Option<&Arc<Entry>>,
        new: Option<&Arc<Entry>>,
    ) {
        let before = old.map(&terms_of).unwrap_or_default();
        let after = new.map(&terms_of).unwrap_or_default();
        if before == after {
            return;
        }
        // Both versions have the same key.
        let Some(entry) = new.or(old) else {
            return;
        };
        for term in before {
            self.0.remove(&(Arc::from(term), entry.key.clone()));
        }
        for term in after {
            let term = self.interned(&term);
            self.0.insert((term, entry.key.clone()));
        }
    }

    /// Returns the index's existing copy of `term`, if it has one, so that each term's text is
    /// stored once.
    fn interned(&self, term: &str) -> Arc<str> {
        // The default key sorts first, so any pair with this term is at or after this one.
        let lowest_pair = (Arc::from(term), Key::default());
        if let Some((existing, _)) = self.0.get_next(&lowest_pair)
            && **existing == *term
        {
            return existing.clone();
        }
        let (new_copy, _) = lowest_pair;
        new_copy
    }

    /// The first key with `term` at or after `from`.
    fn seek(&self, term: &Arc<str>, from: Bound<&Key>) -> Option<Key> {
        let from_pair = from.map(|key| (term.clone(), key.clone()));
        let (found_term, key) = self.next_pair(from_pair)?;
        (found_term == *term).then_some(key)
    }

    /// The first pair of any term at or after `from`.
    fn next_pair(&self, from: Bound<(Arc<str>, Key)>) -> Option<(Arc<str>, Key)> {
        // Tests count the lookups, to limit the work of a query.
        visits::count();
        self.0.range((from, Bound::Unbounded)).next().cloned()
    }

    /// Returns the keys whose term is in `start..end`, ordered by term.
    pub fn between(self: Arc<Self>, start: &str, end: &str) -> impl Iterator<Item = Key> + use<> {
        let first = self.next_pair(Bound::Included((Arc::from(start), Key::default())));
        let end = end.to_owned();
        let pairs_from_start = std::iter::successors(first, move |previous| {
            self.next_pair(Bound::Excluded(previous.clone()))
        });
        pairs_from_start
            .take_while(move |(term, _)| **term < *end)
            .map(|(_, key)| key)
    }

    /// Returns the keys in `range` that have at least one term of every group, in order. This is a
    /// leapfrog join: each group in turn skips ahead to the highest key seen so far, so the work is
    /// bounded by the smallest group.
    ///
    /// ```text
    /// group 1 has the keys a, b, c, f      group 2 has the keys e, f
    /// candidate a:   group 2 skips to e
    /// candidate e:   group 1 skips to f, and group 2 follows
    /// candidate f:   no group skips, so f matches
    /// ```
    pub fn matching(
        self: Arc<Self>,
        range: &KeyRange,
        groups: Vec<Vec<String>>,
    ) -> impl Iterator<Item = Key> + use<> {
        let mut cursors: Vec<GroupCursor> = groups
            .into_iter()
            .map(|terms| GroupCursor::new(&self, terms, &range.start))
            .collect();
        // Each call of the closure returns one match, and the next call continues at `from`. The
        // iteration ends when any group runs out of keys.
        let mut from = Bound::Included(range.start.clone());
        let end = range.end.clone();
        std::iter::from_fn(move || {
            let first_cursor = cursors.first_mut()?;
            let mut candidate = first_cursor.seek(&self, from.as_ref())?;
            while candidate < end {
                let mut furthest = candidate.clone();
                for cursor in &mut cursors {
                    furthest = cursor.seek(&self, Bound::Included(&furthest))?;
                }
                if furthest == candidate {
                    from = Bound::Excluded(furthest);
                    return Some(candidate);
                }
                candidate = furthest;
            }
            None
        })
    }
}

/// Moves forwards through the keys that have any term of a group.
struct GroupCursor {
    /// The next key of each term, with the smallest key on top.
    heads: BinaryHeap<Reverse<(Key, Arc<str>)>>,
}

impl GroupCursor {
    fn new(postings: &Postings, terms: Vec<String>, start: &Key) -> Self {
        let heads = terms.into_iter().map(Arc::from).filter_map(|term| {
            let key = postings.seek(&term, Bound::Included(start))?;
            Some(Reverse((key, term)))
        });
        Self {
            heads: heads.collect(),
        }
    }

    /// Returns the first key at or after `from`. Successive calls must not move backwards.
    fn seek(&mut self, postings: &Postings, from: Bound<&Key>) -> Option<Key> {
        loop {
            let Reverse((key, _)) = self.heads.peek()?;
            let is_before_from = match from {
                Bound::Included(from) => key < from,
                Bound::Excluded(from) => key <= from,
                Bound::Unbounded => false,
            };
            if !is_before_from {
                return Some(key.clone());
            }
            // Advance the term with the smallest key. A term without further keys leaves the heap.
            let Reverse((_, term)) = self.heads.pop()?;
            if let Some(key) = postings.seek(&term, from) {
                self.heads.push(Reverse((key, term)));
            }
        }
    }
}
