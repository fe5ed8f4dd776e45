//! The schemas of the API's types, and the algorithms that need only a schema: equality, patches,
//! field ownership, detection of unknown fields, and the OpenAPI documents.
//!
//! Defaulting and validation of built-in kinds are in `control/registry`. This crate never accesses
//! the store. Upstream: `k8s.io/kube-openapi`, `sigs.k8s.io/structured-merge-diff/v6`,
//! `k8s.io/apimachinery/pkg/util/strategicpatch`.

pub mod equality;
pub mod managed;
pub mod openapi;
pub mod patch;
pub mod strict;
pub mod structural;
pub mod tree;

mod definitions;
mod facts;
mod older;

pub use strict::unknown_fields;
pub use structural::Structural;
pub use tree::{Schema, TypeRef};
