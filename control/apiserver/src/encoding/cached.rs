//! Serializes a stored object only once for all gets, lists and watches, by caching the result in
//! the object's entry in the store (ADR 86).

use std::sync::Arc;

use bytes::Bytes;
use caravel_api::ResourceType;
use caravel_store::{Entry, Serialization};

use crate::encoding::shape;

/// A stored object of a built-in kind that is requested in its storage version. Its serializations
/// depend only on the stored bytes, so they can be cached.
pub(crate) struct Cacheable(Arc<Entry>);

impl Cacheable {
    pub(crate) fn new(resource_type: &ResourceType, entry: &Arc<Entry>) -> Option<Self> {
        let applies = resource_type.custom.is_none() && resource_type.is_storage_version();
        applies.then(|| Self(entry.clone()))
    }

    /// Returns the serialization if no work is needed for it: it is cached, or it is JSON and the
    /// stored JSON already has the keys that [`Self::json`] would add.
    pub(crate) fn without_encoding(&self, serialization: Serialization) -> Option<Bytes> {
        if serialization == Serialization::Json && caravel_protobuf::is_complete(&self.0.json) {
            return Some(self.0.json.clone());
        }
        self.0.serialized(serialization)
    }

    /// The object's JSON, including the keys that Kubernetes' Go types write even when they are
    /// unset, such as `"creationTimestamp":null`.
    pub(crate) fn json(&self) -> Bytes {
        self.without_encoding(Serialization::Json)
            .unwrap_or_else(|| {
                let json = shape::with_unset_keys(self.0.json.clone());
                self.0.set_serialized(Serialization::Json, &json);
                json
            })
    }

    /// The object in protobuf, with Kubernetes' envelope, or `None` if it has no protobuf form.
    pub(crate) fn protobuf(&self) -> Option<Bytes> {
        self.without_encoding(Serialization::Protobuf).or_else(|| {
            let json = self.without_encoding(Serialization::Json);
            let json = json.unwrap_or_else(|| shape::with_unset_keys(self.0.json.clone()));
            let document = caravel_protobuf::from_json(&json).ok()?;
            self.0.set_serialized(Serialization::Protobuf, &document);
            Some(document.into())
        })
    }
}
