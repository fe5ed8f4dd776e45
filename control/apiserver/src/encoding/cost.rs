//! Estimates the CPU time that encoding a stored object takes.

use crate::encoding::shape;
use crate::request::negotiate::{Accepted, Encoding, Shape};
use caravel_api::ResourceType;
use caravel_store::Entry;

/// The cost of encoding a stored object in the form that a client accepts. One unit is the time to
/// decode one byte of JSON. [`offload`](crate::request::offload) uses this cost to decide whether
/// to move the work off the async worker threads.
pub(crate) fn encoding_cost(
    resource_type: &ResourceType,
    accepted: Accepted,
    entry: &Entry,
) -> usize {
    let bytes = entry.json.len();
    let must_be_decoded = accepted.shape == Shape::Table
        || accepted.encoding == Encoding::Yaml
        || !shape::is_served_as_stored(resource_type, &entry.json, entry.revision);
    if must_be_decoded {
        bytes
    } else if accepted.shape == Shape::Object
        && accepted.encoding == Encoding::Json
        && !accepted.pretty
    {
        // The stored bytes are only copied.
        bytes / 256
    } else {
        // The stored bytes are rewritten in one pass, without being decoded.
        bytes / 8
    }
}
