//! Resource pressure: pod eviction and image garbage collection.

pub(crate) mod eviction;
pub(crate) mod image_collection;
pub(crate) mod image_policy;
