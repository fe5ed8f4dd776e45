//! Reads Events: as the causes of other findings, and as findings of their own while a warning repeats.

use crate::object::AnyObject;
use crate::pods;
use crate::report::{Finding, Reference};
use crate::scan::{GRACE, Index, Scan};
use caravel_api::time;
use caravel_store::Entry;
use jiff::Timestamp;
use serde::Deserialize;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

const INDEX: Index = ("health", terms);
const REPEATED: &str = "repeated";
/// A warning repeats if it was seen this often, over at least this many seconds.
const MIN_COUNT: i64 = 3;
const MIN_SPAN: i64 = 30;
/// After a burst, a recorder's spam filter passes one event in five minutes.
const BURST: i64 = 20;
const FILTERED_INTERVAL: i64 = 330;
/// The slowest controllers repeat a warning every 30 minutes.
pub(crate) const MAX_INTERVAL: i64 = 35 * 60;
/// Seconds by which an event and the write that it belongs to can differ.
pub(crate) const DELAY: i64 = 2;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Event {
    r#type: String,
    pub reason: String,
    pub message: String,
    involved_object: InvolvedObject,
    count: i64,
    first_timestamp: Option<Timestamp>,
    last_timestamp: Option<Timestamp>,
    event_time: Option<Timestamp>,
    series: Series,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct InvolvedObject {
    api_version: Option<String>,
    kind: String,
    name: String,
    uid: String,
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

    pub fn span(&self) -> i64 {
        let times = self
            .first_timestamp
            .or(self.event_time)
            .zip(self.last_seen());
        times.map_or(0, |(first, last)| last.as_second() - first.as_second())
    }

    /// The seconds of silence after which a repeated warning is over.
    fn timeout(&self) -> i64 {
        let shortest = if self.count() >= BURST {
            FILTERED_INTERVAL
        } else {
            GRACE
        };
        (2 * self.span() / (self.count() - 1).max(1)).clamp(shortest, MAX_INTERVAL)
    }
}

fn terms(entry: &Arc<Entry>) -> Vec<String> {
    let event: Event = serde_json::from_slice(&entry.json).unwrap_or_default();
    let object = &event.involved_object;
    let needs_normal_events = matches!(
        object.kind.as_str(),
        "PersistentVolumeClaim" | "Ingress" | "Gateway"
    );
    let mut terms = Vec::new();
    if (event.is_warning() || needs_normal_events) && object.uid.len() <= 64 {
        terms.push(format!("uid={}", object.uid));
    }
    if event.is_warning() && event.count() >= MIN_COUNT && event.span() >= MIN_SPAN {
        terms.push(REPEATED.to_owned());
    }
    terms
}

/// The warnings about a namespaced object, newest first. Claims, Ingresses and Gateways also have their normal events.
pub(crate) fn of(scan: &Scan<'_>, object: &Entry) -> Vec<Event> {
    let term = format!("uid={}", object.meta.uid.as_str());
    let entries = scan.search("events", Some(&object.meta.namespace), INDEX, &term);
    let mut events: Vec<Event> = entries
        .into_iter()
        .rev()
        .filter_map(|entry| scan.parse(entry))
        .collect();
    events.sort_by_key(|event| Reverse(event.last_seen()));
    events
}

/// Reports the faults that no other check knows. The warnings about `explained` objects are left out.
pub(crate) fn check(scan: &Scan<'_>, explained: &BTreeSet<Reference>) {
    for entry in scan.search("events", scan.request.namespace, INDEX, REPEATED) {
        if let Some(finding) = repeating(scan, entry, explained) {
            scan.add(finding);
        }
    }
}

fn repeating<'a>(
    scan: &Scan<'a>,
    entry: &'a Entry,
    explained: &BTreeSet<Reference>,
) -> Option<Finding> {
    let event: Event = scan.parse(entry)?;
    let silence = scan.age(event.last_seen());
    if silence.abs() > event.timeout() {
        return None;
    }
    let involved = &event.involved_object;
    let namespace = entry.meta.namespace.as_str();
    let resource = scan.resource_of(
        involved.api_version.as_deref().unwrap_or("v1"),
        &involved.kind,
    )?;
    let target = scan.get(&resource, namespace, &involved.name)?;
    // A kubelet gives its node's name as the UID.
    let is_same =
        ["", target.meta.uid.as_str(), target.meta.name.as_str()].contains(&involved.uid.as_str());
    let is_trusted =
        [target.meta.namespace.as_str(), "default", "kube-system"].contains(&namespace);
    let reference = scan.reference(target);
    let about = scan.workload_of(target);
    // Such a pod alternates between seeming to start and seeming to be repaired.
    let is_flapping =
        resource == "pods" && event.count() >= BURST && pods::is_flapping(scan, target, &event);
    // An autoscaler's conditions say whether its warnings still hold.
    let is_explained = explained.contains(&reference)
        || explained.contains(&about)
        || resource == "horizontalpodautoscalers.autoscaling";
    if !is_same
        || !is_trusted
        || (is_explained && !is_flapping)
        || scan.is_leaving(target)
        || scan.is_reported(&reference)
        || scan.is_reported(&about)
    {
        return None;
    }
    // A later change may have been the repair, unless it is a node's heartbeat.
    let changed = scan.parse::<AnyObject>(target).and_then(|object| {
        let written = object.metadata.changed().filter(|_| resource != "nodes");
        written.max(object.status.conditions.changed())
    });
    (is_flapping || scan.age(changed) > silence + DELAY).then(|| Finding {
        about,
        extent: format!("{} times in {}", event.count(), time::human(event.span())),
        ..Finding::warning(&reference, &event.reason, &event.message)
    })
}
