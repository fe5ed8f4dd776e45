//! The equality conditions of a watch, which decide which events wake the watch.
//!
//! A condition names an *attribute* of an object, such as its namespace or a label, and the values
//! that the attribute may have. Watches with the same attributes share a *router*. The router sorts
//! events into *topics*, one for each combination of values. For example, a watch for `app in (web,
//! db)` in one namespace has two attributes and two topics. Values are compared by their hashes,
//! which `digest` computes.

use caravel_api::{Key, KeyRange};

use crate::objects::entry::Entry;
use crate::objects::query::field::{Field, digest, keyed_hash};
use crate::watch::event::Event;

/// The most conditions and topics of one watch. Conditions beyond these limits are not used for
/// routing.
const MAX_CONDITIONS: usize = 8;
const MAX_TOPICS: usize = 16;

/// A property of an object that watches select by.
#[derive(Clone)]
pub(super) enum Attribute {
    Namespace,
    Name,
    Node,
    Label(String),
    /// A field whose value can be found only by decoding the object.
    Field(Field),
    /// A named test of the event. The attribute has a value only in the events that pass.
    Predicate(&'static str, fn(&Event) -> bool),
}

impl Attribute {
    pub fn id(&self) -> u64 {
        match self {
            Attribute::Namespace => 0,
            Attribute::Name => 1,
            Attribute::Node => 2,
            Attribute::Label(key) => keyed_hash(("label", key)),
            Attribute::Field(field) => field.id(),
            Attribute::Predicate(name, _) => keyed_hash(("predicate", name)),
        }
    }

    /// Whether finding the attribute's value may decode the object, which must not happen while
    /// Raft applies an entry.
    pub fn decodes(&self) -> bool {
        matches!(self, Attribute::Field(_) | Attribute::Predicate(..))
    }

    /// Returns the hash of this attribute's value in `entry`, or `None` if it has no value.
    fn of(&self, event: &Event, entry: &Entry) -> Option<u64> {
        match self {
            Attribute::Namespace => Some(digest(namespace_and_name(&entry.key).0)),
            Attribute::Name => Some(digest(namespace_and_name(&entry.key).1)),
            Attribute::Node => Some(digest(entry.meta.node.as_deref().unwrap_or_default())),
            Attribute::Label(key) => Some(digest(entry.meta.labels.get(key)?)),
            Attribute::Field(field) => field.of(entry),
            Attribute::Predicate(_, passes) => passes(event).then_some(0),
        }
    }
}

fn namespace_and_name(key: &Key) -> (&str, &str) {
    let rest = &key[key.kind_prefix().len()..];
    rest.split_once('/').unwrap_or(("", rest))
}

/// One combination of values of a router's attributes, hashed.
pub(super) type TopicId = u64;

/// Mixes one more value into a hash.
fn extended(topic: TopicId, value: u64) -> TopicId {
    keyed_hash((topic, value))
}

/// The topics of the object after and before an event, without duplicates.
pub(super) fn topics_of(attributes: &[Attribute], event: &Event) -> [Option<TopicId>; 2] {
    let topic = |entry: &Entry| {
        attributes.iter().try_fold(0, |topic, attribute| {
            Some(extended(topic, attribute.of(event, entry)?))
        })
    };
    let after = topic(&event.entry);
    let before = event.previous.as_deref().and_then(topic);
    [after, before.filter(|_| before != after)]
}

/// Narrows a watch to the events whose object meets every condition, before or after the change.
///
/// The filter is only an optimization. The watch may also yield other events of its key range, so
/// the watch's consumer must still test each event.
#[derive(Clone, Default)]
pub struct WatchFilter(Vec<(Attribute, Vec<u64>)>);

impl WatchFilter {
    #[must_use]
    pub fn namespace(self, namespace: &str) -> Self {
        self.with(Attribute::Namespace, vec![digest(namespace)])
    }

    #[must_use]
    pub fn name(self, name: &str) -> Self {
        self.with(Attribute::Name, vec![digest(name)])
    }

    /// Selects by `spec.nodeName`, which is empty for an unbound object.
    #[must_use]
    pub fn node(self, node: &str) -> Self {
        self.with(Attribute::Node, vec![digest(node)])
    }

    /// Selects the objects whose label `key` has one of `values`.
    #[must_use]
    pub fn label<'a>(self, key: &str, values: impl IntoIterator<Item = &'a str>) -> Self {
        let values = values.into_iter().map(digest).collect();
        self.with(Attribute::Label(key.to_owned()), values)
    }

    #[must_use]
    pub fn field(self, field: &Field, value: &str) -> Self {
        self.with(Attribute::Field(field.clone()), vec![digest(value)])
    }

    /// Selects the events that pass `test`. `name` identifies the test, which runs once for all
    /// watches that use that name.
    #[must_use]
    pub fn when(self, name: &'static str, test: fn(&Event) -> bool) -> Self {
        self.with(Attribute::Predicate(name, test), vec![0])
    }

    /// Adds a condition, unless it exceeds a limit or its attribute already has a condition.
    fn with(mut self, attribute: Attribute, values: Vec<u64>) -> Self {
        let topics: usize = self.0.iter().map(|(_, values)| values.len()).product();
        // Namespace, name and node have the lowest IDs, and are exempt from `MAX_CONDITIONS`.
        let is_coarse = attribute.id() <= Attribute::Node.id();
        let fits = (1..=MAX_TOPICS).contains(&(topics * values.len()))
            && (is_coarse || self.0.len() < MAX_CONDITIONS);
        let position = self
            .0
            .binary_search_by_key(&attribute.id(), |(known, _)| known.id());
        if let (true, Err(position)) = (fits, position) {
            self.0.insert(position, (attribute, values));
        }
        self
    }

    /// Adds conditions for the namespace and the name, as far as all keys of `range` share them.
    pub(super) fn within(self, range: &KeyRange) -> Self {
        let (namespace, name) = namespace_and_name(&range.start);
        if *range == KeyRange::one(&range.start) {
            self.namespace(namespace).name(name)
        } else if !namespace.is_empty()
            && name.is_empty()
            && *range == KeyRange::prefix(&range.start)
        {
            self.namespace(namespace)
        } else {
            self
        }
    }

    /// Keeps only the conditions on namespace, name and node. These three attributes can be
    /// combined in few ways, so such filters need few routers.
    pub(super) fn coarse(mut self) -> Self {
        self.0
            .retain(|(attribute, _)| attribute.id() <= Attribute::Node.id());
        self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Hashes the filter's attributes. Watches with the same hash share a router.
    pub(super) fn router_id(&self) -> u64 {
        self.0
            .iter()
            .fold(0, |id, (attribute, _)| extended(id, attribute.id()))
    }

    pub(super) fn attributes(&self) -> impl Iterator<Item = Attribute> {
        self.0.iter().map(|(attribute, _)| attribute.clone())
    }

    pub(super) fn topics(&self) -> Vec<TopicId> {
        let mut topics = vec![0];
        for (_, values) in &self.0 {
            let each = |topic: TopicId| values.iter().map(move |value| extended(topic, *value));
            topics = topics.into_iter().flat_map(each).collect();
        }
        topics.sort_unstable();
        topics.dedup();
        topics
    }
}
