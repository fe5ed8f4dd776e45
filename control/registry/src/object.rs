//! The type-erased form of a decoded object, on which the API server's verbs operate.
//!
//! It only provides access and encoding. The rules of each kind are in its strategy.

use std::any::Any;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::strategy::Strategy;

/// A decoded object of any kind.
pub trait Object: Any + Send + Sync {
    fn meta(&self) -> &ObjectMeta;
    fn meta_mut(&mut self) -> &mut ObjectMeta;
    /// JSON with `apiVersion` and `kind`, in this object's own version.
    fn to_vec(&self) -> Vec<u8>;
    fn to_value(&self) -> Value;
    fn clone_object(&self) -> Box<dyn Object>;
    fn as_any(&self) -> &dyn Any;
    fn as_any_mut(&mut self) -> &mut dyn Any;
    fn into_any(self: Box<Self>) -> Box<dyn Any>;
}

impl dyn Object {
    /// Downcasts to the Rust type `K`, if the object has that type.
    pub fn typed<K: 'static>(&self) -> Option<&K> {
        self.as_any().downcast_ref()
    }

    /// The mutable form of [`typed`](Self::typed).
    pub fn typed_mut<K: 'static>(&mut self) -> Option<&mut K> {
        self.as_any_mut().downcast_mut()
    }
}

impl<K: Strategy> Object for K {
    fn meta(&self) -> &ObjectMeta {
        self.metadata()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.metadata_mut()
    }

    fn to_vec(&self) -> Vec<u8> {
        caravel_codec::to_vec(self)
    }

    fn to_value(&self) -> Value {
        caravel_codec::to_value(self)
    }

    fn clone_object(&self) -> Box<dyn Object> {
        Box::new(caravel_codec::clone(self))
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
