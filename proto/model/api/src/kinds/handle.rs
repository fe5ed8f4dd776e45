//! An owned handle to a resource type. It stays valid after the catalog of served types has been
//! replaced, as happens when a CRD changes.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use super::ResourceType;

/// A built-in or custom resource type. Cheap to clone; derefs to [`ResourceType`].
#[derive(Clone)]
pub enum ResourceTypeRef {
    BuiltIn(&'static ResourceType),
    /// A custom resource, built from a CRD at run time.
    Custom(Arc<ResourceType>),
}

impl ResourceTypeRef {
    /// Returns the version of this kind that has a Rust struct. An older built-in version has none,
    /// because it is served by conversion, so its storage version is returned. Any other type
    /// returns itself.
    pub fn typed(&self) -> ResourceTypeRef {
        match self {
            ResourceTypeRef::BuiltIn(resource_type) => {
                ResourceTypeRef::BuiltIn(resource_type.typed_version())
            }
            ResourceTypeRef::Custom(_) => self.clone(),
        }
    }
}

impl Deref for ResourceTypeRef {
    type Target = ResourceType;
    fn deref(&self) -> &ResourceType {
        match self {
            ResourceTypeRef::BuiltIn(resource_type) => resource_type,
            ResourceTypeRef::Custom(resource_type) => resource_type,
        }
    }
}

impl From<&'static ResourceType> for ResourceTypeRef {
    fn from(resource_type: &'static ResourceType) -> ResourceTypeRef {
        ResourceTypeRef::BuiltIn(resource_type)
    }
}

impl PartialEq for ResourceTypeRef {
    fn eq(&self, other: &ResourceTypeRef) -> bool {
        **self == **other
    }
}
impl Eq for ResourceTypeRef {}

impl fmt::Debug for ResourceTypeRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}
