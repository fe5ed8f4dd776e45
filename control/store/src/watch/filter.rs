//! The equality conditions of a watch, which decide which events wake the watch.
//!
//! A condition names an [`Attribute`] of an object and the values that it may have. Each
//! combination of values is a *topic*. For example, a watch for `app in (web, db)` in the namespace
//! `shop` has the topics `(shop, web)` and `(shop, db)`.
//!
//! `WatchFilter::topics` computes the topics of a watch, and `topics_of` those of an event. An
//! event wakes the watches with which it shares a topic. Values and topics are compared by hash.

use caravel_api::{Key, KeyRange};

use crate::objects::entry::Entry;
use crate::objects::query::field::{Field, digest, keyed_hash};
use crate::watch::event::Event;

/// The most conditions and topics of one watch. A condition beyond these limits is dropped, so the
/// watch is woken by more events than it needs.
const MAX_CONDITIONS: usize = 8;
const MAX_TOPICS: usize = 16;
/// The hash with which `mix` starts.
const EMPTY_HASH: u64 = 0;
/// The only value of an `Attribute::Predicate`.
const PASSED: u64 = 0;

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

    /// Whether this is the namespace, the name or the node, which have the lowest IDs.
    fn is_namespace_name_or_node(&self) -> bool {
        self.id() <= Attribute::Node.id()
    }

    /// Whether finding the attribute's value may decode the object, which must not happen while
    /// Raft applies an entry.
    pub fn decodes(&self) -> bool {
        matches!(self, Attribute::Field(_) | Attribute::Predicate(..))
    }

    /// Returns the hash of this attribute's value in `entry`, or `None` if it has no value.
    fn of(&self, event: &Event, entry: &Entry) -> Option<u64> {
        match self {
            Attribute::Namespace => {
                let (namespace, _) = namespace_and_name(&entry.key);
                Some(digest(namespace))
            }
            Attribute::Name => {
                let (_, name) = namespace_and_name(&entry.key);
                Some(digest(name))
            }
            Attribute::Node => Some(digest(entry.meta.node.as_deref().unwrap_or_default())),
            Attribute::Label(key) => Some(digest(entry.meta.labels.get(key)?)),
            Attribute::Field(field) => field.of(entry),
            Attribute::Predicate(_, passes) => passes(event).then_some(PASSED),
        }
    }
}

/// Splits `/registry/core/pods/shop/web` into `shop` and `web`. A cluster-scoped object has an
/// empty namespace.
fn namespace_and_name(key: &Key) -> (&str, &str) {
    let rest = &key[key.kind_prefix().len()..];
    rest.split_once('/').unwrap_or(("", rest))
}

/// One combination of attribute values, hashed.
pub(super) type TopicId = u64;

/// Mixes one more value into a hash.
fn mix(hash: u64, value: u64) -> u64 {
    keyed_hash((hash, value))
}

/// The topics of the object after and before an event, without duplicates.
pub(super) fn topics_of(attributes: &[Attribute], event: &Event) -> [Option<TopicId>; 2] {
    let after = topic_of_entry(attributes, event, &event.entry);
    let previous = event.previous.as_deref();
    let before = previous.and_then(|entry| topic_of_entry(attributes, event, entry));
    if before == after {
        [after, None]
    } else {
        [after, before]
    }
}

/// Returns `None` if one of the attributes has no value, such as a missing label.
fn topic_of_entry(attributes: &[Attribute], event: &Event, entry: &Entry) -> Option<TopicId> {
    let mut topic = EMPTY_HASH;
    for attribute in attributes {
        topic = mix(topic, attribute.of(event, entry)?);
    }
    Some(topic)
}

#[derive(Clone)]
struct Condition {
    attribute: Attribute,
    /// The hashes of the allowed values.
    values: Vec<u64>,
}

/// Narrows a watch to the events whose object meets every condition, before or after the change.
///
/// The filter is only an optimization. The watch may also yield other events of its key range, so
/// the watch's consumer must still test each event.
#[derive(Clone, Default)]
pub struct WatchFilter {
    /// Sorted by the ID of the attribute, so that equal filters have equal hashes.
    conditions: Vec<Condition>,
}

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
        self.with(Attribute::Predicate(name, test), vec![PASSED])
    }

    /// Adds a condition, unless it has no values, exceeds a limit, or its attribute already has a
    /// condition. The namespace, the name and the node are exempt from [`MAX_CONDITIONS`].
    fn with(mut self, attribute: Attribute, values: Vec<u64>) -> Self {
        // Each combination of values is a topic, so the new condition multiplies their number.
        let value_counts = self
            .conditions
            .iter()
            .map(|condition| condition.values.len());
        let topic_count = value_counts.product::<usize>() * values.len();
        if topic_count == 0 || topic_count > MAX_TOPICS {
            return self;
        }
        if self.conditions.len() >= MAX_CONDITIONS && !attribute.is_namespace_name_or_node() {
            return self;
        }
        let existing = self
            .conditions
            .binary_search_by_key(&attribute.id(), |condition| condition.attribute.id());
        if let Err(position) = existing {
            self.conditions
                .insert(position, Condition { attribute, values });
        }
        self
    }

    /// Adds the conditions that `range` implies. A range of one object gives its namespace and
    /// name, and a range of one whole namespace gives that namespace.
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

    /// Keeps only the conditions on namespace, name and node. This is the fallback if watches
    /// already use too many different sets of attributes, since each set adds work to every event.
    pub(super) fn coarse(mut self) -> Self {
        self.conditions
            .retain(|condition| condition.attribute.is_namespace_name_or_node());
        self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.conditions.is_empty()
    }

    /// Hashes the filter's attributes. Watches with the same attributes share one *router*, which
    /// computes the topics of each event for all of them.
    pub(super) fn router_id(&self) -> u64 {
        let mut id = EMPTY_HASH;
        for condition in &self.conditions {
            id = mix(id, condition.attribute.id());
        }
        id
    }

    pub(super) fn attributes(&self) -> impl Iterator<Item = Attribute> {
        self.conditions
            .iter()
            .map(|condition| condition.attribute.clone())
    }

    /// Returns a topic for each combination of the conditions' values.
    pub(super) fn topics(&self) -> Vec<TopicId> {
        let mut topics = vec![EMPTY_HASH];
        for condition in &self.conditions {
            let mut combined = Vec::new();
            for topic in topics {
                combined.extend(condition.values.iter().map(|value| mix(topic, *value)));
            }
            topics = combined;
        }
        topics.sort_unstable();
        topics.dedup();
        topics
    }
}
