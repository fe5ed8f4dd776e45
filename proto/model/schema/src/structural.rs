//! The structural schema of a custom resource: a tree that is used to prune, default and validate
//! values.
//!
//! The tree is built from the CRD's JSON schema on first use, without descriptions and examples.
//! The API server checks that a schema is structural before it stores the CRD. Upstream:
//! `k8s.io/apiextensions-apiserver/pkg/apiserver/schema`.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

mod defaults;
mod field_path;
mod judge;
mod lists;
mod prune;
mod read;
mod rule;
mod scalars;
mod shape;
mod typing;
mod validations;

#[cfg(test)]
mod tests;

pub use caravel_cel::Pattern;
pub use caravel_cel::formats::is_known as is_known_format;
pub use defaults::{MAX_DEFAULTED, TooManyDefaults};
pub use field_path::BadFieldPath;
pub use read::Unsupported;
pub use rule::Rule;

/// One node of a structural schema, with the schemas of its properties or items.
#[derive(Debug, Default)]
pub struct Structural {
    pub kind: Type,
    pub nullable: bool,
    /// `x-kubernetes-int-or-string`
    pub int_or_string: bool,
    /// `x-kubernetes-embedded-resource`
    pub embedded: bool,
    /// `x-kubernetes-preserve-unknown-fields`
    pub preserve: bool,
    /// `x-kubernetes-map-type: atomic`
    pub atomic: bool,
    pub list: List,
    pub default: Option<Value>,
    pub items: Option<Box<Structural>>,
    pub properties: BTreeMap<Box<str>, Structural>,
    pub additional: Option<Additional>,
    /// The constraints other than the type. Most nodes have none.
    pub limits: Option<Box<Limits>>,
    /// `x-kubernetes-validations`
    pub rules: Vec<Rule>,
    /// Whether this node or any of its descendants has `rules`.
    pub has_rules: bool,
}

/// `type`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Type {
    #[default]
    Any,
    Object,
    Array,
    String,
    Integer,
    Number,
    Boolean,
}

/// `x-kubernetes-list-type`. `Map` holds the list's `x-kubernetes-list-map-keys`.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum List {
    #[default]
    Atomic,
    Set,
    Map(Arc<Vec<Box<str>>>),
}

/// `additionalProperties`
#[derive(Debug)]
pub enum Additional {
    /// `true` or `false`, which allows or forbids all other properties.
    Any(bool),
    /// The schema of all other properties.
    Of(Box<Structural>),
}

/// The constraints of a JSON schema other than the type (upstream's `ValueValidation`).
#[derive(Debug, Default)]
pub struct Limits {
    pub format: String,
    pub maximum: Option<f64>,
    pub exclusive_maximum: bool,
    pub minimum: Option<f64>,
    pub exclusive_minimum: bool,
    pub multiple_of: Option<f64>,
    pub max_length: Option<i64>,
    pub min_length: Option<i64>,
    pub pattern: Option<Pattern>,
    pub max_items: Option<i64>,
    pub min_items: Option<i64>,
    pub max_properties: Option<i64>,
    pub min_properties: Option<i64>,
    pub required: Vec<Box<str>>,
    pub enum_values: Vec<Value>,
    pub all_of: Vec<Structural>,
    pub any_of: Vec<Structural>,
    pub one_of: Vec<Structural>,
    pub not: Option<Structural>,
}

/// The fields that every object and every embedded resource has, whatever the schema says.
pub const META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// The maximum number of errors that are reported for one value.
const MAX_ERRORS: usize = 100;

impl Structural {
    /// Returns the schema of an object's member, from `properties` or else `additionalProperties`.
    pub fn child(&self, key: &str) -> Option<&Structural> {
        self.properties.get(key).or(match &self.additional {
            Some(Additional::Of(values)) => Some(values),
            _ => None,
        })
    }

    pub(crate) fn format(&self) -> &str {
        self.limits
            .as_ref()
            .map_or("", |limits| limits.format.as_str())
    }
}
