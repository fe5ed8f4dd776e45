//! Finds Events for a health report: those about one object, and the warnings that keep repeating.
//! Both lookups use a datastore index. A `Scan` is the report's view of the cluster's objects.

use crate::scan::{CONTROLLER_GRACE_SECONDS, Index, Scan};
use caravel_store::Entry;
use jiff::Timestamp;
use serde::Deserialize;
use std::cmp::Reverse;
use std::sync::Arc;

const INDEX: Index = ("health", index_keys);
/// The index key of all repeating warnings. The other keys are `uid=` and an object's UID.
const REPEATED: &str = "repeated";
/// An Event whose object has a longer UID is not indexed under that UID.
const MAX_UID_BYTES: usize = 64;
/// A warning counts as repeating if it was seen at least `MIN_COUNT` times, over at least
/// `MIN_SPAN_SECONDS`.
const MIN_COUNT: i64 = 3;
const MIN_SPAN_SECONDS: i64 = 30;
/// After about this many events, the spam filter of client-go's event recorder passes only one
/// event in five minutes.
pub(crate) const SPAM_FILTER_BURST: i64 = 20;
/// The seconds between two events that pass the spam filter, with a margin.
const FILTERED_INTERVAL_SECONDS: i64 = 330;
/// The longest expected gap between repetitions, in seconds. The slowest controllers repeat a
/// warning every 30 minutes.
pub(crate) const MAX_INTERVAL_SECONDS: i64 = 35 * 60;
/// How many seconds an Event's timestamp may differ from the time of the update that the Event
/// reports.
pub(crate) const SKEW_SECONDS: i64 = 2;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Event {
    r#type: String,
    pub reason: String,
    pub message: String,
    pub involved_object: InvolvedObject,
    count: i64,
    first_timestamp: Option<Timestamp>,
    last_timestamp: Option<Timestamp>,
    event_time: Option<Timestamp>,
    series: Series,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct InvolvedObject {
    pub api_version: Option<String>,
    pub kind: String,
    pub name: String,
    pub uid: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Series {
    count: i64,
    last_observed_time: Option<Timestamp>,
}

impl Event {
    pub fn is_warning(&self) -> bool {
        self.r#type == "Warning"
    }

    pub fn last_seen(&self) -> Option<Timestamp> {
        self.series
            .last_observed_time
            .max(self.last_timestamp)
            .max(self.event_time)
    }

    pub fn count(&self) -> i64 {
        self.count.max(self.series.count)
    }

    /// The seconds between the first and the last occurrence.
    pub fn span_seconds(&self) -> i64 {
        let first_seen = self.first_timestamp.or(self.event_time);
        match (first_seen, self.last_seen()) {
            (Some(first), Some(last)) => last.as_second() - first.as_second(),
            _ => 0,
        }
    }

    /// How long a warning must stop repeating to count as resolved: twice its mean interval. The
    /// wait is at least a minute, or longer if the spam filter may be hiding repetitions.
    pub fn seconds_until_resolved(&self) -> i64 {
        let shortest = if self.count() >= SPAM_FILTER_BURST {
            FILTERED_INTERVAL_SECONDS
        } else {
            CONTROLLER_GRACE_SECONDS
        };
        (2 * self.span_seconds() / (self.count() - 1).max(1)).clamp(shortest, MAX_INTERVAL_SECONDS)
    }
}

fn index_keys(entry: &Arc<Entry>) -> Vec<String> {
    let event: Event = serde_json::from_slice(&entry.json).unwrap_or_default();
    let object = &event.involved_object;
    let needs_normal_events = matches!(
        object.kind.as_str(),
        "PersistentVolumeClaim" | "Ingress" | "Gateway"
    );
    let mut index_keys = Vec::new();
    if (event.is_warning() || needs_normal_events) && object.uid.len() <= MAX_UID_BYTES {
        index_keys.push(format!("uid={}", object.uid));
    }
    if event.is_warning() && event.count() >= MIN_COUNT && event.span_seconds() >= MIN_SPAN_SECONDS
    {
        index_keys.push(REPEATED.to_owned());
    }
    index_keys
}

/// The warnings about a namespaced object, newest first. For PersistentVolumeClaims, Ingresses and
/// Gateways, the result also includes Events of the type Normal.
pub(crate) fn of(scan: &Scan<'_>, object: &Entry) -> Vec<Event> {
    let index_key = format!("uid={}", object.meta.uid.as_str());
    let entries = scan.search("events", Some(&object.meta.namespace), INDEX, &index_key);
    let mut events: Vec<Event> = entries
        .into_iter()
        .rev()
        .filter_map(|entry| scan.parse(entry))
        .collect();
    events.sort_by_key(|event| Reverse(event.last_seen()));
    events
}

/// The warnings that have repeated, including those that have since stopped.
pub(crate) fn repeated<'a>(scan: &Scan<'a>) -> Vec<&'a Arc<Entry>> {
    scan.search("events", scan.request.namespace, INDEX, REPEATED)
}
