//! Defines a *strategy* for each kind, as upstream does: its defaults, mutable fields, validation,
//! warnings, graceful deletion and selectable fields. The API server implements each verb (create,
//! update, delete and so on) once for all kinds, using the traits [`Resource`] and [`Object`].
//!
//! No function uses the datastore or the network, and only a few read the clock, so the tests are
//! table-driven. Rules, field paths and messages follow upstream's `pkg/apis/*/validation`,
//! `pkg/apis/*/v1/defaults.go` and `pkg/registry/*/strategy.go`. A new kind needs one strategy file
//! and one line in the `RESOURCES` of its API group.

pub mod decoding;
mod groups;
mod object;
mod resource;
mod strategy;
pub mod support;
mod table;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod tolerated;
mod validation;

pub mod meta;

pub use decoding::decode::{DecodeError, stored_api_version};
pub use decoding::fields::{
    invalid_null, is_string, replicas, strict_violations, types, unknown_fields,
};
pub use groups::{
    admissionregistration, aggregation, apps, autoscaling, batch, certificates, coordination, core,
    discovery, events, extension, flowcontrol, networking, policy, rbac, storage,
};
pub use meta::AUTOSCALED_TO_ZERO;
pub use object::Object;
pub use resource::{Resource, Typed, UpdateStrategy};
pub use strategy::{Grace, NameRule, Strategy};
pub use strategy::{members, ownership};
pub use table::{resource, resource_for};
