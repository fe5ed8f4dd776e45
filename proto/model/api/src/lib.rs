//! The API vocabulary that all components share: the table of kinds, keys and revisions, the
//! metadata parser, quantities, selectors, API errors, printer columns and discovery.
//!
//! Nothing here uses the network or the disk, and only [`values::time`] reads the clock. Behaviour follows
//! `k8s.io/apimachinery` and `k8s.io/api`; each file names its upstream counterpart.

pub mod catalog;
pub mod kinds;
mod metadata;
pub mod release;
pub mod status;
pub mod storage;
pub mod table;
mod values;

pub use caravel_codec::pod_preset;
pub use caravel_host::clock;
pub use catalog::Catalog;
pub use catalog::{approval, conversion, definition, discovery, versions};
pub use kinds::{KINDS, Kind, ResourceType, ResourceTypeRef, Scope, Subresource};
pub use metadata::key::{Key, KeyRange, NodeName, ObjectName, Revision, Uid};
pub use metadata::meta::{Encoded, Meta, MetaError, Owner};
pub use metadata::object_meta::ObjectMetaExt;
pub use metadata::shared::Shared;
pub use metadata::{generate, key, meta};
pub use status::ApiError;
pub use status::field;
pub use status::field::{FieldError, FieldErrors, Path};
pub use storage::csi;
pub use values::quantity::Quantity;
pub use values::selector::Selector;
pub use values::{cron, duration, jsonpath, names, percent, quantity, selector, time};
