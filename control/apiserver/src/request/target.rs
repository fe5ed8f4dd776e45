//! Identifies the object that a request addresses.

use caravel_api::{Key, ResourceTypeRef};
use caravel_registry::Resource;

#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// The object's kind, in the API version that has a Rust type. Defaulting, admission and
    /// validation use this version.
    pub resource_type: ResourceTypeRef,
    /// The same kind, in the API version that the client sends and receives.
    pub version: ResourceTypeRef,
    pub namespace: String,
    pub name: String,
    pub subresource: &'static str,
}

impl Target {
    pub(crate) fn new(
        version: &ResourceTypeRef,
        namespace: impl Into<String>,
        name: impl Into<String>,
        subresource: &'static str,
    ) -> Self {
        Self {
            resource_type: version.typed(),
            version: version.clone(),
            namespace: namespace.into(),
            name: name.into(),
            subresource,
        }
    }

    /// Returns the object's key in the store.
    pub(crate) fn key(&self) -> Key {
        self.resource_type.key(&self.namespace, &self.name)
    }

    /// Returns the kind's strategy, which decodes, defaults and validates its objects.
    pub(crate) fn resource(&self) -> &dyn Resource {
        caravel_registry::resource(&self.resource_type)
    }
}
