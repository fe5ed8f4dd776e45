//! The object that a controller creates or updates. An object of a built-in kind is passed to the
//! in-process API server as its Rust type, which saves encoding it as JSON.

use std::fmt;

use caravel_api::Kind;
use caravel_registry::Object;
use caravel_store::Entry;
use serde_json::Value;

/// An object with this much JSON is not encoded on an async worker.
const SLOW_JSON_BYTES: usize = 128 << 10;

/// Whether a write of this object, or of a pod from its template, must be offloaded from the async
/// workers. [`Entry::is_large`] alone does not tell, because it measures memory: a pod with one
/// string of 1 MB is not large, but is slow to encode.
pub fn is_slow_to_encode(entry: &Entry) -> bool {
    entry.json.len() >= SLOW_JSON_BYTES || entry.is_large()
}

pub enum Payload {
    Typed(Box<dyn Object>),
    /// For custom resources, and for code that edits objects as JSON without knowing their kind.
    Json(Value),
}

impl Payload {
    pub fn of<K: Kind>(object: &K) -> Self {
        match caravel_registry::resource(K::resource_type()).copy_of(object) {
            Some(copy) => Payload::Typed(copy),
            None => Payload::Json(caravel_codec::to_value(object)),
        }
    }

    pub fn typed<K: Kind>(&self) -> Option<&K> {
        match self {
            Payload::Typed(object) => object.typed(),
            Payload::Json(_) => None,
        }
    }

    pub fn name(&self) -> Option<&str> {
        match self {
            Payload::Typed(object) => object.meta().name.as_deref(),
            Payload::Json(object) => object["metadata"]["name"].as_str(),
        }
    }

    pub fn generate_name(&self) -> Option<&str> {
        match self {
            Payload::Typed(object) => object.meta().generate_name.as_deref(),
            Payload::Json(object) => object["metadata"]["generateName"].as_str(),
        }
    }

    #[cfg(test)]
    pub(crate) fn set_name(&mut self, name: String) {
        match self {
            Payload::Typed(object) => object.meta_mut().name = Some(name),
            Payload::Json(object) => object["metadata"]["name"] = name.into(),
        }
    }

    pub fn to_value(&self) -> Value {
        match self {
            Payload::Typed(object) => object.to_value(),
            Payload::Json(object) => object.clone(),
        }
    }

    /// Estimates the bytes of memory that the decoded object takes.
    pub(crate) fn size(&self) -> usize {
        let json = match self {
            Payload::Typed(object) => object.to_vec(),
            Payload::Json(object) => serde_json::to_vec(object).unwrap_or_default(),
        };
        caravel_store::decoded_size(&json)
    }
}

impl From<Value> for Payload {
    fn from(object: Value) -> Self {
        Payload::Json(object)
    }
}

impl Clone for Payload {
    fn clone(&self) -> Self {
        match self {
            Payload::Typed(object) => Payload::Typed(object.clone_object()),
            Payload::Json(object) => Payload::Json(object.clone()),
        }
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        self.to_value() == other.to_value()
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_value(), f)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Endpoints, Event, Pod};
    use k8s_openapi::api::{apps, discovery};

    use super::*;

    #[test]
    fn frequently_written_kinds_stay_typed() {
        fn check<K: Kind + Default>() {
            assert_eq!(Payload::of(&K::default()).typed::<K>(), Some(&K::default()));
        }
        check::<Pod>();
        check::<Event>();
        check::<Endpoints>();
        check::<apps::v1::ReplicaSet>();
        check::<discovery::v1::EndpointSlice>();
    }
}
