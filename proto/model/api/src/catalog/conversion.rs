//! The conversion between a served API version and the storage version.

use serde_json::{Map, Value};

/// Why an object cannot be converted to the storage version.
#[derive(Debug, thiserror::Error)]
pub enum ConversionError {
    #[error("metadata.annotations[{0}]: {1}")]
    Annotation(String, #[source] serde_json::Error),
    #[error("spec.rollbackTo is not supported: use kubectl rollout undo")]
    RollbackTo,
}

/// Converts JSON objects to and from the storage version. Both directions work in place and only on
/// the fields that are present, because a server-side apply sends a partial object. A field of the
/// wrong type is left for the decoder to reject.
#[derive(Debug)]
pub struct Conversion {
    /// Fails if the object cannot be converted, such as for an annotation with malformed JSON.
    pub to_storage: fn(&mut Map<String, Value>) -> Result<(), ConversionError>,
    pub from_storage: fn(&mut Map<String, Value>),
    /// The Kubernetes releases that deprecated and removed the version, such as `1.22` and `1.25`.
    pub ended: Option<(&'static str, &'static str)>,
}
