//! The fields that all kinds share. Checks parse only what they read, which keeps a scan out of the store's cache of typed objects.

use jiff::Timestamp;
use serde::Deserialize;
use std::collections::BTreeMap;

pub(crate) type Labels = BTreeMap<String, String>;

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
    pub annotations: Labels,
    pub creation_timestamp: Option<Timestamp>,
    managed_fields: Vec<Write>,
}

#[derive(Deserialize)]
struct Write {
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
