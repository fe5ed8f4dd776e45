//! What a version without a Rust type consists of.

use serde_json::{Map, Value};

/// How objects of a version become stored ones, and back. Both ways work in place on the members that are there, since
/// an applied configuration is only a part of an object; what has a wrong type is left for the decoder to refuse.
#[derive(Debug)]
pub struct Conversion {
    /// Fails where the version keeps something in a text (an annotation) that cannot be read.
    pub to_storage: fn(&mut Map<String, Value>) -> Result<(), String>,
    pub from_storage: fn(&mut Map<String, Value>),
    /// The releases of Kubernetes that deprecated the version and dropped it: `1.22`, `1.25`.
    pub ended: Option<(&'static str, &'static str)>,
}
