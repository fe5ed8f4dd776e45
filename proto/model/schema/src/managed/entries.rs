//! Decodes, caps, sorts and encodes the entries of `metadata.managedFields`.
//!
//! Upstream: `managedfields/internal/managedfields.go` and `capmanagers.go`.

use std::collections::{HashMap, HashSet};

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::Writer;
use super::set::FieldSet;

/// The most `Update` entries that are kept, as in Kubernetes' `DefaultMaxUpdateManagers`. Beyond
/// that, the oldest are merged.
pub(super) const MAX_UPDATE_MANAGERS: usize = 10;
/// The manager of the entry into which old `Update` entries are merged, as in Kubernetes.
const ANCIENT_MANAGER: &str = "ancient-changes";

/// One manager's fields.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    pub manager: String,
    /// True for the operation `Apply`, and false for `Update`.
    pub is_apply: bool,
    pub api_version: String,
    pub subresource: String,
    pub time: String,
    pub fields: FieldSet,
}

impl Entry {
    pub(crate) fn new(writer: &Writer<'_>, is_apply: bool, fields: FieldSet) -> Entry {
        Entry {
            manager: writer.manager.to_owned(),
            is_apply,
            api_version: writer.api_version.to_owned(),
            subresource: writer.subresource.to_owned(),
            time: format_time(writer.now),
            fields,
        }
    }

    /// The key that distinguishes entries: manager, subresource and API version. The version is
    /// `None` for an `Apply` entry, because a manager has only one `Apply` entry across all
    /// versions.
    pub(crate) fn identity(&self) -> (String, String, Option<String>) {
        let version = (!self.is_apply).then(|| self.api_version.clone());
        (self.manager.clone(), self.subresource.clone(), version)
    }

    fn decode(value: &Value) -> Option<Entry> {
        let text = |name: &str| {
            value
                .get(name)
                .and_then(Value::as_str)
                .unwrap_or("")
                .to_owned()
        };
        let operation = text("operation");
        if operation != "Apply" && operation != "Update" {
            return None;
        }
        Some(Entry {
            manager: text("manager"),
            is_apply: operation == "Apply",
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            // A time with a negative year is dropped, because it would be stored in a form that
            // cannot be parsed again.
            time: Some(text("time"))
                .filter(|time| !time.starts_with('-'))
                .unwrap_or_default(),
            // `is_member` says that the manager owns this node of the tree of fields. The root is
            // the object itself, which no manager owns.
            fields: FieldSet {
                is_member: false,
                ..FieldSet::decode(&value["fieldsV1"])
            },
        })
    }

    fn encode(&self) -> Value {
        let mut entry = Map::new();
        let mut text = |name: &str, value: &str| {
            if !value.is_empty() {
                entry.insert(name.into(), value.into());
            }
        };
        text("manager", &self.manager);
        text("operation", if self.is_apply { "Apply" } else { "Update" });
        text("apiVersion", &self.api_version);
        text("time", &self.time);
        text("fieldsType", "FieldsV1");
        text("subresource", &self.subresource);
        entry.insert("fieldsV1".into(), self.fields.encode());
        Value::Object(entry)
    }
}

/// Formats a time in RFC 3339 with whole seconds, as Kubernetes does.
pub(super) fn format_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// The `metadata.managedFields` of an object.
pub(crate) fn of(object: &Value) -> Option<&Value> {
    object.get("metadata")?.get("managedFields")
}

/// Reads a list of entries; `None` when one of them cannot be understood.
pub(crate) fn decode(list: Option<&Value>) -> Option<Vec<Entry>> {
    match list {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(Value::Array(entries)) => entries.iter().map(Entry::decode).collect(),
        Some(_) => None,
    }
}

/// Decodes the list that a client sent. `[{}]` and `[]` clear all owners. Returns `None` if the
/// list is invalid, in which case the stored list stays.
pub(super) fn decode_sent(list: &Value) -> Option<Vec<Entry>> {
    if *list == json!([]) || *list == json!([{}]) {
        return Some(Vec::new());
    }
    let is_complete = |entry: &Value| {
        entry["fieldsType"] == "FieldsV1"
            && entry["apiVersion"]
                .as_str()
                .is_some_and(|text| !text.is_empty())
    };
    if !list.as_array()?.iter().all(is_complete) {
        return None;
    }
    decode(Some(list))
}

/// Encodes entries in Kubernetes' order, without those that own nothing. If several have the same
/// identity, only the last is kept.
pub(super) fn encode(mut entries: Vec<Entry>) -> Vec<Value> {
    // `retain` would keep the first of each identity, so it runs on the reversed list.
    let mut seen = HashSet::new();
    entries.reverse();
    entries.retain(|entry| seen.insert(entry.identity()) && !entry.fields.is_empty());
    entries.reverse();
    cap(&mut entries);
    // `Apply` entries come first, and then the oldest.
    entries.sort_by_cached_key(|entry| {
        let Entry {
            time,
            manager,
            api_version,
            subresource,
            ..
        } = entry;
        (
            !entry.is_apply,
            [time, manager, api_version, subresource].map(String::clone),
        )
    });
    entries.iter().map(Entry::encode).collect()
}

/// Whether two `managedFields` lists in JSON are equal apart from their entries' times and order.
pub(super) fn same_owners(a: &[u8], b: &[u8]) -> bool {
    let owners = |json: &[u8]| {
        let mut entries = decode(Some(&serde_json::from_slice(json).ok()?))?;
        entries.iter_mut().for_each(|entry| entry.time.clear());
        entries.sort_by_cached_key(Entry::identity);
        Some(entries)
    };
    if a == b {
        return true;
    }
    let Some(owners_of_a) = owners(a) else {
        return false;
    };
    Some(owners_of_a) == owners(b)
}

/// Sets `metadata.managedFields`, or removes it if there are no entries.
pub(crate) fn put(object: &mut Value, entries: Vec<Value>) {
    let Some(object) = object.as_object_mut() else {
        return;
    };
    let metadata = object.entry("metadata").or_insert_with(|| json!({}));
    let Some(metadata) = metadata.as_object_mut() else {
        return;
    };
    if entries.is_empty() {
        metadata.remove("managedFields");
    } else {
        metadata.insert("managedFields".into(), entries.into());
    }
}

/// If there are too many `Update` entries, merges the oldest entries into one bucket for each API
/// version. A bucket is an entry of the manager [`ANCIENT_MANAGER`]. With 11 entries of one
/// version, the oldest is renamed to become the bucket, and the second oldest is merged into it.
fn cap(entries: &mut Vec<Entry>) {
    // All numbers in `updates`, `merged` and `buckets` are indexes into `entries`.
    let mut updates: Vec<usize> = (0..entries.len())
        .filter(|index| !entries[*index].is_apply)
        .collect();
    if updates.len() <= MAX_UPDATE_MANAGERS {
        return;
    }
    updates.sort_by(|a, b| entries[*a].time.cmp(&entries[*b].time));
    let mut excess = updates.len() - MAX_UPDATE_MANAGERS;
    let mut merged = HashSet::new();
    let mut buckets: HashMap<String, usize> = HashMap::new();
    // Find the buckets that earlier writes created.
    for index in updates.iter().rev() {
        let entry = &entries[*index];
        if entry.manager == ANCIENT_MANAGER && entry.subresource.is_empty() {
            buckets.insert(entry.api_version.clone(), *index);
        }
    }
    // Merge entries, the oldest first, until few enough remain.
    for index in updates {
        if excess == 0 {
            break;
        }
        let mut old = entries[index].clone();
        if old.manager == ANCIENT_MANAGER {
            continue;
        }
        old.manager = ANCIENT_MANAGER.into();
        old.subresource = String::new();
        match buckets.get(&old.api_version).map(|at| &mut entries[*at]) {
            Some(bucket) => {
                bucket.fields.union(&old.fields);
                bucket.time = bucket.time.clone().max(old.time);
                merged.insert(index);
                excess -= 1;
            }
            // The first entry of a version becomes the bucket itself, so `excess` does not fall.
            None => {
                buckets.insert(old.api_version.clone(), index);
                entries[index] = old;
            }
        }
    }
    // Remove the entries that were merged into a bucket.
    let mut index = 0;
    entries.retain(|_| {
        let is_merged = merged.contains(&index);
        index += 1;
        !is_merged
    });
}
