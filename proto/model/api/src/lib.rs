//! The API vocabulary that all components share: the table of kinds, keys and revisions, the
//! metadata parser, quantities, selectors, API errors, printer columns and discovery.
//!
//! Nothing here uses the network or the disk, and only [`time`] reads the clock. Behaviour follows
//! `k8s.io/apimachinery` and `k8s.io/api`; each file names its upstream counterpart.

pub mod approval;
pub mod catalog;
pub(crate) mod columns;
pub mod conversion;
pub mod cron;
pub mod csi;
pub mod definition;
pub mod discovery;
pub mod duration;
pub mod field;
pub mod generate;
pub mod jsonpath;
pub mod key;
pub mod kinds;
pub mod meta;
pub mod names;
mod object_meta;
pub mod percent;
mod printer;
pub mod quantity;
pub mod release;
pub mod selector;
mod shared;
pub mod status;
pub mod storage;
pub mod table;
pub mod time;
pub mod versions;

pub use caravel_codec::pod_preset;
pub use caravel_host::clock;
pub use catalog::Catalog;
pub use field::{FieldError, FieldErrors, Path};
pub use key::{Key, KeyRange, NodeName, ObjectName, Revision, Uid};
pub use kinds::{KINDS, Kind, ResourceType, ResourceTypeRef, Scope, Subresource};
pub use meta::{Encoded, Meta, MetaError, Owner};
pub use object_meta::ObjectMetaExt;
pub use quantity::Quantity;
pub use selector::Selector;
pub use shared::Shared;
pub use status::ApiError;
