//! Custom resources: typed metadata, and JSON fields that the CRD's schema describes.

use std::any::Any;

use caravel_api::ResourceType;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value};

use crate::object::Object;

mod embedded;
mod read;
mod rules;
mod scale;

#[cfg(test)]
mod tests;

pub use rules::Rules;
pub use scale::{AccessorError, Replicas};

/// A custom resource in one version.
#[derive(Clone, Debug, PartialEq)]
pub struct Custom {
    pub meta: ObjectMeta,
    /// All top-level fields except `metadata`, including `apiVersion` and `kind`.
    pub members: Map<String, Value>,
    /// Whether defaulting exceeded its size limit. Validation then rejects the object.
    defaults_too_large: bool,
}

impl Custom {
    /// Returns the whole object as JSON, including its metadata.
    pub fn value(&self) -> Value {
        let mut members = self.members.clone();
        let meta = caravel_codec::to_value(&self.meta);
        members.insert("metadata".to_owned(), meta);
        Value::Object(members)
    }

    /// Returns a top-level string field, or `""` if there is none.
    pub fn string_field(&self, name: &str) -> &str {
        self.members
            .get(name)
            .and_then(Value::as_str)
            .unwrap_or_default()
    }
}

impl Object for Custom {
    fn meta(&self) -> &ObjectMeta {
        &self.meta
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.meta
    }

    fn to_vec(&self) -> Vec<u8> {
        self.value().to_string().into_bytes()
    }

    fn to_value(&self) -> Value {
        self.value()
    }

    fn clone_object(&self) -> Box<dyn Object> {
        Box::new(self.clone())
    }

    fn as_any(&self) -> &dyn Any {
        self
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Returns the [`Rules`] of a custom resource type, which are its strategy for defaulting and
/// validation. Returns `None` for a built-in type. The rules are built on first use, and cached
/// with the resource type.
pub fn rules(resource_type: &ResourceType) -> Option<&Rules> {
    resource_type
        .custom
        .as_ref()?
        .rules(|| super::blocking::blocking(|| Rules::new(resource_type)))
}
