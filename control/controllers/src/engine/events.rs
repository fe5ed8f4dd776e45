//! Correlates Events: deduplication, aggregation of similar ones, and the spam filter.
//!
//! Follows `k8s.io/client-go/tools/record/events_cache.go`:
//!
//! - A repeated event increments a count.
//! - Ten *similar* events in ten minutes are combined. Similar events differ only in their message.
//! - For each object and event type, a source may emit a burst of 25 events, and then one event
//!   every 5 minutes.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::hash::{BuildHasher, Hash, RandomState};
use std::num::NonZeroU32;

use caravel_api::{ObjectName, generate, time};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The tenth similar event and those after it are combined (`defaultAggregateMaxEvents`).
const AGGREGATE_FROM: usize = 10;
const AGGREGATE_SECONDS: i64 = 600;
const SPAM_BURST: f64 = 25.0;
const SPAM_PER_SECOND: f64 = 1.0 / 300.0;
/// The capacity of each of the correlator's maps. The oldest keys are evicted.
const MAX_KEYS: usize = 4096;

/// An event as a component reports it, before it is correlated and written as an Event object.
#[derive(Clone, Debug, PartialEq)]
pub struct EventRecord {
    pub about: ObjectReference,
    pub warning: bool,
    pub reason: String,
    pub message: String,
    /// The reporting component, such as `deployment-controller`.
    pub component: String,
    /// The name of the reporting node. It is empty for a server's events.
    pub host: String,
}

impl EventRecord {
    pub fn normal(
        about: ObjectReference,
        component: &str,
        reason: &str,
        message: impl Into<String>,
    ) -> Self {
        EventRecord {
            about,
            warning: false,
            reason: reason.to_owned(),
            message: message.into(),
            component: component.to_owned(),
            host: String::new(),
        }
    }

    pub fn warning(
        about: ObjectReference,
        component: &str,
        reason: &str,
        message: impl Into<String>,
    ) -> Self {
        EventRecord {
            warning: true,
            ..Self::normal(about, component, reason, message)
        }
    }

    fn event_type(&self) -> &'static str {
        if self.warning { "Warning" } else { "Normal" }
    }

    /// The reporter and the involved object. With the event type, they are the spam filter's key.
    fn source_and_object(&self) -> impl Hash {
        let about = &self.about;
        let object = [
            &about.kind,
            &about.namespace,
            &about.name,
            &about.uid,
            &about.api_version,
        ];
        (
            &self.component,
            &self.host,
            object.map(|field| field.as_deref().unwrap_or_default()),
        )
    }
}

impl fmt::Display for EventRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.event_type(), self.reason, self.message)
    }
}

/// The write that a record results in.
#[derive(Clone, Debug, PartialEq)]
pub enum EventWrite {
    /// A new Event.
    New(Box<Event>),
    /// A repeat of the Event with this name: update its count, message and last timestamp, or create it if it is gone.
    Again { name: ObjectName, event: Box<Event> },
    /// The spam filter dropped the record.
    Spam,
}

/// The spam filter's token bucket.
#[derive(Debug)]
struct Bucket {
    tokens: f64,
    last_refill: Timestamp,
}

impl Bucket {
    /// Refills the bucket for the elapsed time, and takes a token. Returns whether there was one.
    fn try_take_token(&mut self, now: Timestamp) -> bool {
        let elapsed = (now.as_second() - self.last_refill.as_second()).max(0);
        self.tokens = (self.tokens + elapsed as f64 * SPAM_PER_SECOND).min(SPAM_BURST);
        self.last_refill = now;
        if self.tokens < 1.0 {
            return false;
        }
        self.tokens -= 1.0;
        true
    }
}

/// An Event that was already written, and how often it has occurred.
#[derive(Debug)]
struct RecordedEvent {
    count: i32,
    /// The number from which the suffix of the Event's name is derived.
    nonce: u64,
    /// The Event's random name. It is used only if the involved object's name is not a valid prefix
    /// for an Event's name.
    uuid: Option<Box<str>>,
    first: Timestamp,
}

impl RecordedEvent {
    /// Returns the Event's name, which is normally `<object>.<nonce>`. A generated name without a
    /// dot is a random UUID. That UUID is stored, so that repeats of the Event get the same name.
    fn name(&mut self, object: &str) -> String {
        let name = generate::event_name(object, self.nonce);
        if name.contains('.') {
            return name;
        }
        self.uuid.get_or_insert(name.into()).to_string()
    }
}

/// The hashes of an object's recent messages with one reason, newest first.
#[derive(Debug, Default)]
struct Messages {
    hashes: [Option<NonZeroU32>; AGGREGATE_FROM - 1],
    /// The Unix time of the latest message.
    last_second: i64,
}

/// Says which Event counts a message.
enum Grouping {
    /// The message has its own Event.
    Separate,
    /// The message is new and exceeds the limit of distinct messages. It shares one Event with the
    /// other such messages that have the same reason.
    Combined,
}

impl Messages {
    /// Records a message by its hash.
    fn add(&mut self, hash: u64, now: Timestamp) -> Grouping {
        if now.as_second() - self.last_second > AGGREGATE_SECONDS {
            self.hashes.fill(None);
        }
        self.last_second = now.as_second();
        // Set the lowest bit to make the hash nonzero. An `Option<NonZeroU32>` takes only four
        // bytes, and an `Option<u32>` would take eight.
        let hash = NonZeroU32::MIN | hash as u32;
        if self.hashes.contains(&Some(hash)) {
            return Grouping::Separate;
        }
        // Insert the new hash at the front. If the array is full, that drops the oldest hash.
        let was_full = self.hashes.iter().all(Option::is_some);
        self.hashes.rotate_right(1);
        self.hashes[0] = Some(hash);
        if was_full {
            Grouping::Combined
        } else {
            Grouping::Separate
        }
    }
}

/// Remembers recent events. Its entries outlive the objects that the events are about, so they
/// hold only hashes of names and messages.
#[derive(Debug, Default)]
pub struct Correlator {
    /// The spam filter's bucket for each source, object and event type.
    buckets: BoundedMap<Bucket>,
    /// The recent messages for each source, object, event type and reason.
    similar: BoundedMap<Messages>,
    /// The Events that were written, by message, or by reason if they are combined.
    seen: BoundedMap<RecordedEvent>,
    /// Computes the maps' keys. It has a random seed, so that a user cannot cause a collision.
    hasher: RandomState,
}

/// A map that evicts its oldest keys.
#[derive(Debug)]
struct BoundedMap<V> {
    values: BTreeMap<u64, V>,
    order: VecDeque<u64>,
}

impl<V> Default for BoundedMap<V> {
    fn default() -> Self {
        BoundedMap {
            values: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }
}

impl<V> BoundedMap<V> {
    fn entry(&mut self, key: u64, new: impl FnOnce() -> V) -> &mut V {
        if !self.values.contains_key(&key) {
            self.order.push_back(key);
            if self.order.len() > MAX_KEYS
                && let Some(oldest) = self.order.pop_front()
            {
                self.values.remove(&oldest);
            }
        }
        self.values.entry(key).or_insert_with(new)
    }
}

impl Correlator {
    /// Decides what to write. `nonce` makes the name of a new Event unique (upstream: the time in nanoseconds).
    pub fn correlate(&mut self, record: &EventRecord, now: Timestamp, nonce: u64) -> EventWrite {
        // Step 1: apply the spam filter.
        let object_key = self
            .hasher
            .hash_one((record.source_and_object(), record.warning));
        let bucket = self.buckets.entry(object_key, || Bucket {
            tokens: SPAM_BURST,
            last_refill: now,
        });
        let is_spam = !bucket.try_take_token(now);

        // Step 2: choose the Event that counts this record. Each key narrows the previous one:
        // `similar_key` adds the reason to `object_key`, and `message_key` adds the message.
        let similar_key = self.hasher.hash_one((object_key, &record.reason));
        let message_key = self.hasher.hash_one((similar_key, &record.message));
        let messages = self.similar.entry(similar_key, Messages::default);
        let (event_key, message) = match messages.add(message_key, now) {
            Grouping::Combined => (
                similar_key,
                format!("(combined from similar events): {}", record.message),
            ),
            Grouping::Separate => (message_key, record.message.clone()),
        };

        // Step 3: count the record. A record that is dropped as spam is counted too, so the next
        // write of the Event has the true count.
        let namespace = record
            .about
            .namespace
            .clone()
            .filter(|namespace| !namespace.is_empty())
            .unwrap_or_else(|| "default".to_owned());
        let object = record.about.name.as_deref().unwrap_or_default();
        let seen = self.seen.entry(event_key, || RecordedEvent {
            count: 0,
            nonce,
            uuid: None,
            first: now,
        });
        seen.count = seen.count.saturating_add(1);
        if is_spam {
            return EventWrite::Spam;
        }
        let name = ObjectName::new(namespace, seen.name(object));
        let event = Box::new(build_event(record, &name, seen, message, now));
        if seen.count == 1 {
            EventWrite::New(event)
        } else {
            EventWrite::Again { name, event }
        }
    }
}

fn build_event(
    record: &EventRecord,
    name: &ObjectName,
    seen: &RecordedEvent,
    message: String,
    now: Timestamp,
) -> Event {
    let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    Event {
        metadata: ObjectMeta {
            name: Some(name.name.clone()),
            namespace: Some(name.namespace.clone()),
            ..ObjectMeta::default()
        },
        involved_object: record.about.clone(),
        reason: non_empty(&record.reason),
        // Upstream cuts messages at 1024 bytes.
        message: non_empty(&message[..message.floor_char_boundary(1024)]),
        source: Some(EventSource {
            component: non_empty(&record.component),
            host: non_empty(&record.host),
        }),
        first_timestamp: Some(time::time(seen.first)),
        last_timestamp: Some(time::time(now)),
        count: Some(seen.count),
        type_: Some(record.event_type().to_owned()),
        reporting_component: non_empty(&record.component),
        reporting_instance: non_empty(&record.host),
        ..Event::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(message: &str) -> EventRecord {
        let about = ObjectReference {
            kind: Some("Pod".to_owned()),
            name: Some("p".to_owned()),
            namespace: Some("n".to_owned()),
            ..ObjectReference::default()
        };
        EventRecord::normal(about, "c", "R", message)
    }

    /// Correlates a record at the Unix time `second`, which is also its nonce, and describes the
    /// write. In the description, `n/p.1` is the Event `p.1` in the namespace `n`, and `x2` means a
    /// count of 2.
    fn correlated(correlator: &mut Correlator, message: &str, second: i64) -> String {
        match correlator.correlate(
            &record(message),
            Timestamp::from_second(second).unwrap(),
            second as u64,
        ) {
            EventWrite::New(event) => format!("new {}", event.message.unwrap()),
            EventWrite::Again { name, event } => format!(
                "again {name} x{} {}",
                event.count.unwrap(),
                event.message.unwrap()
            ),
            EventWrite::Spam => "spam".to_owned(),
        }
    }

    #[test]
    fn a_repeated_event_is_counted_and_many_similar_ones_are_combined() {
        let mut correlator = Correlator::default();
        assert_eq!(correlated(&mut correlator, "a", 1), "new a");
        assert_eq!(correlated(&mut correlator, "a", 2), "again n/p.1 x2 a");
        for at in 0..8 {
            assert_eq!(
                correlated(&mut correlator, &format!("m{at}"), 10 + at),
                format!("new m{at}")
            );
        }
        // `x` is the tenth distinct message. Its nonce, 30, is `1e` in the Event's name.
        assert_eq!(
            correlated(&mut correlator, "x", 30),
            "new (combined from similar events): x"
        );
        assert_eq!(
            correlated(&mut correlator, "y", 31),
            "again n/p.1e x2 (combined from similar events): y"
        );
        assert_eq!(
            correlated(&mut correlator, "z", 2000),
            "new z",
            "more than ten minutes later"
        );
    }

    #[test]
    fn neither_names_nor_messages_are_retained() {
        let (mut correlator, mut record) = (Correlator::default(), record("some-text"));
        record.about.name = Some("some-text".to_owned());
        correlator.correlate(&record, Timestamp::UNIX_EPOCH, 1);
        assert!(!format!("{correlator:?}").contains("some-text"));
    }

    #[test]
    fn a_repeated_event_keeps_a_random_name() {
        let (mut correlator, mut record) = (Correlator::default(), record("a"));
        record.about.name = Some("system:node".to_owned());
        let writes =
            [1, 2].map(|nonce| correlator.correlate(&record, Timestamp::UNIX_EPOCH, nonce));
        let [EventWrite::New(first), EventWrite::Again { name, .. }] = writes else {
            panic!("{writes:?}");
        };
        assert_eq!(first.metadata.name, Some(name.name));
    }

    #[test]
    fn spam_is_dropped_until_time_passes() {
        let mut correlator = Correlator::default();
        for _ in 0..25 {
            assert_ne!(correlated(&mut correlator, "a", 1), "spam");
        }
        assert_eq!(correlated(&mut correlator, "a", 2), "spam");
        let warning = EventRecord {
            warning: true,
            ..record("a")
        };
        let now = Timestamp::from_second(2).unwrap();
        assert_ne!(correlator.correlate(&warning, now, 2), EventWrite::Spam);
        // Five minutes refill one token. The count of 27 includes the dropped record.
        assert_eq!(correlated(&mut correlator, "a", 302), "again n/p.1 x27 a");
    }
}
