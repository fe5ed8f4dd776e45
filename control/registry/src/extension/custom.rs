//! Objects whose kind a definition made: metadata as every object has it, and whatever the schema allows beside it.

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
pub use scale::Replicas;

/// A custom resource in one version.
#[derive(Clone, Debug, PartialEq)]
pub struct Custom {
    pub meta: ObjectMeta,
    /// All members but `metadata`; `apiVersion` and `kind` are among them.
    pub members: Map<String, Value>,
    /// Its defaults did not all fit, so it cannot be written.
    overfull: bool,
}

impl Custom {
    /// The whole object.
    pub fn value(&self) -> Value {
        let mut members = self.members.clone();
        let meta = caravel_codec::to_value(&self.meta);
        members.insert("metadata".to_owned(), meta);
        Value::Object(members)
    }

    /// A member's text; empty where there is none.
    pub fn text(&self, name: &str) -> &str {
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

/// The rules of a row that a definition made; built when they are first needed, kept as long as the row.
pub fn rules(resource_type: &ResourceType) -> Option<&Rules> {
    resource_type
        .custom
        .as_ref()?
        .rules(|| super::blocking::blocking(|| Rules::new(resource_type)))
}
