//! What is kept of a row by those who outlive the catalog that it is from.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use super::ResourceType;

/// A row, built in or made at run time. Cheap to clone; reads as the [`ResourceType`] that it stands for.
#[derive(Clone)]
pub enum ResourceTypeRef {
    BuiltIn(&'static ResourceType),
    Made(Arc<ResourceType>),
}

impl ResourceTypeRef {
    /// As [`ResourceType::typed_row`], to be kept.
    pub fn typed(&self) -> ResourceTypeRef {
        match self {
            ResourceTypeRef::BuiltIn(row) => ResourceTypeRef::BuiltIn(row.typed_row()),
            ResourceTypeRef::Made(_) => self.clone(),
        }
    }
}

impl Deref for ResourceTypeRef {
    type Target = ResourceType;
    fn deref(&self) -> &ResourceType {
        match self {
            ResourceTypeRef::BuiltIn(row) => row,
            ResourceTypeRef::Made(row) => row,
        }
    }
}

impl From<&'static ResourceType> for ResourceTypeRef {
    fn from(row: &'static ResourceType) -> ResourceTypeRef {
        ResourceTypeRef::BuiltIn(row)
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
