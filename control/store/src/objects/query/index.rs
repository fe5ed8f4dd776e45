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
    pub const fn new(terms: fn(&K) -> Vec<String>) -> Self {
        Index(Source::Object(terms))
    }

    /// An index whose terms are computed from the metadata. It is the cheapest, because nothing is
    /// decoded.
    pub const fn of_meta(terms: fn(&Meta) -> Vec<String>) -> Self {
        Index(Source::Meta(terms))
    }

    /// An index whose function gets the stored JSON, and can decode only some objects, or only a
    /// part of each.
    pub const fn of_entry(terms: fn(&Arc<Entry>) -> Vec<String>) -> Self {
        Index(Source::Entry(terms))
    }

    pub fn terms(&self, entry: &Arc<Entry>) -> Vec<String> {
        match self.0 {
            Source::Object(terms) => entry
                .decode::<K>()
                .map_or_else(|_| Vec::new(), |object| terms(&object)),
            Source::Meta(terms) => terms(&entry.meta),
            Source::Entry(terms) => terms(entry),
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

/// Returns one group of label terms for each `=` or `in` requirement. A matching object has at least one term of every
/// group.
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
    pub fn change(
        &mut self,
        terms: impl Fn(&Arc<Entry>) -> Vec<String>,
        old: Option<&Arc<Entry>>,
        new: Option<&Arc<Entry>>,
    ) {
        let before = old.map(&terms).unwrap_or_default();
        let after = new.map(&terms).unwrap_or_default();
        let Some(entry) = new.or(old).filter(|_| before != after) else {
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
        let first = (Arc::from(term), Key::default());
        match self.0.get_next(&first) {
            Some((known, _)) if **known == *term => known.clone(),
            _ => first.0,
        }
    }

    /// The first key with `term` at or after `from`.
    fn seek(&self, term: &Arc<str>, from: Bound<&Key>) -> Option<Key> {
        let (found, key) = self.first(from.map(|key| (term.clone(), key.clone())))?;
        (found == *term).then_some(key)
    }

    fn first(&self, from: Bound<(Arc<str>, Key)>) -> Option<(Arc<str>, Key)> {
        // Tests count the lookups, to limit the work of a query.
        visits::count();
        self.0.range((from, Bound::Unbounded)).next().cloned()
    }

    /// Returns the keys whose term is in `start..end`, ordered by term.
    pub fn between(self: Arc<Self>, start: &str, end: &str) -> impl Iterator<Item = Key> + use<> {
        let first = self.first(Bound::Included((Arc::from(start), Key::default())));
        let end = end.to_owned();
        std::iter::successors(first, move |last| self.first(Bound::Excluded(last.clone())))
            .take_while(move |(term, _)| **term < *end)
            .map(|(_, key)| key)
    }

    /// Returns the keys in `range` that have at least one term of every group, in order. This is a
    /// leapfrog join: each group in turn skips ahead to the highest key seen so far, so the work is
    /// bounded by the smallest group.
    pub fn matching(
        self: Arc<Self>,
        range: &KeyRange,
        groups: Vec<Vec<String>>,
    ) -> impl Iterator<Item = Key> + use<> {
        let mut unions: Vec<Union> = groups
            .into_iter()
            .map(|terms| Union::new(&self, terms, &range.start))
            .collect();
        let mut from = Bound::Included(range.start.clone());
        let end = range.end.clone();
        std::iter::from_fn(move || {
            let mut candidate = unions.first_mut()?.seek(&self, from.as_ref())?;
            while candidate < end {
                let mut furthest = candidate.clone();
                for union in &mut unions {
                    furthest = union.seek(&self, Bound::Included(&furthest))?;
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

/// Merges the keys of several terms. The heap holds the next key of each term.
struct Union(BinaryHeap<Reverse<(Key, Arc<str>)>>);

impl Union {
    fn new(postings: &Postings, terms: Vec<String>, start: &Key) -> Self {
        let heads = terms.into_iter().map(Arc::from).filter_map(|term| {
            let key = postings.seek(&term, Bound::Included(start))?;
            Some(Reverse((key, term)))
        });
        Union(heads.collect())
    }

    /// Returns the first key at or after `from`. Successive calls must not move backwards.
    fn seek(&mut self, postings: &Postings, from: Bound<&Key>) -> Option<Key> {
        loop {
            let Reverse((key, _)) = self.0.peek()?;
            let passed = match from {
                Bound::Included(from) => key < from,
                Bound::Excluded(from) => key <= from,
                Bound::Unbounded => false,
            };
            if !passed {
                return Some(key.clone());
            }
            let Reverse((_, term)) = self.0.pop()?;
            if let Some(key) = postings.seek(&term, from) {
                self.0.push(Reverse((key, term)));
            }
        }
    }
}
