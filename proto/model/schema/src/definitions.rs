//! The JSON schemas of the built-in types. As in OpenAPI v2, a named schema is called a definition.
//!
//! `data/definitions.json.gz` has the schemas that the crate `k8s-openapi` derives from Kubernetes'
//! OpenAPI document (both Apache-2.0). Building them at run time would add 4 MB of code to the
//! program, so they are stored. `tests/definitions.rs` writes and checks the file.

use std::io::Read as _;

use flate2::read::GzDecoder;
use serde_json::{Map, Value};

const COMPRESSED: &[u8] = include_bytes!("data/definitions.json.gz");

/// Returns every definition by its published name, including those of older API versions. This
/// takes some milliseconds and megabytes, so callers cache what they derive from it.
pub(crate) fn read() -> Map<String, Value> {
    let mut json = Vec::new();
    GzDecoder::new(COMPRESSED)
        .read_to_end(&mut json)
        .expect("a test decompresses the same file");
    let mut definitions = serde_json::from_slice(&json).expect("a test parses the same file");
    crate::older::extend(&mut definitions);
    definitions
}
