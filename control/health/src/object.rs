//! Minimal types for the fields that all kinds share. The health checks parse only the fields that
//! they read into these, so that checking every object does not fill the datastore's cache of fully
//! decoded objects.

use jiff::Timestamp;
use serde::Deserialize;
use std::collections::BTreeMap;

pub(crate) type StringMap = BTreeMap<String, String>;

#[derive(Deserialize)]
pub(crate) struct Object<Spec, Status> {
    pub metadata: Metadata,
    #[serde(default)]
    pub spec: Spec,
    #[serde(default)]
    pub status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub annotations: StringMap,
    pub creation_timestamp: Option<Timestamp>,
    managed_fields: Vec<ManagedFieldsEntry>,
}

#[derive(Deserialize)]
struct ManagedFieldsEntry {
    time: Option<Timestamp>,
}

impl Metadata {
    /// When anyone last changed the object, its status included.
    pub fn changed(&self) -> Option<Timestamp> {
        let written = self
            .managed_fields
            .iter()
            .filter_map(|write| write.time)
            .max();
        written.max(self.creation_timestamp)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    pub r#type: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub last_transition_time: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
pub(crate) struct Conditions(Option<Vec<Condition>>);

impl Conditions {
    pub fn iter(&self) -> impl Iterator<Item = &Condition> {
        self.0.iter().flatten()
    }

    pub fn get(&self, name: &str) -> Option<&Condition> {
        self.iter().find(|condition| condition.r#type == name)
    }

    pub fn if_true(&self, name: &str) -> Option<&Condition> {
        self.get(name)
            .filter(|condition| condition.status == "True")
    }

    pub fn changed(&self) -> Option<Timestamp> {
        self.iter()
            .filter_map(|condition| condition.last_transition_time)
            .max()
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AnyStatus {
    pub conditions: Conditions,
}

pub(crate) type AnyObject = Object<serde::de::IgnoredAny, AnyStatus>;
