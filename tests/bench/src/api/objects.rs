//! Lists and watch events of any kind, with only the fields that the benchmarks read.

use serde::Deserialize;
use serde::de::IgnoredAny;

#[derive(Deserialize)]
pub struct List {
    pub metadata: Metadata,
    pub items: Vec<Object>,
}

#[derive(Deserialize)]
pub struct Event {
    pub r#type: EventType,
    pub object: Object,
}

/// `ERROR` is left out on purpose: such an event cannot be decoded, so the watch fails.
#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Object {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub name: String,
    pub uid: String,
    pub resource_version: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    pub node_name: String,
    pub taints: Vec<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Status {
    pub phase: String,
}

impl Object {
    pub fn is_bound(&self) -> bool {
        !self.spec.node_name.is_empty()
    }
}
