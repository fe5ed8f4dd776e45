//! Transcodes between Kubernetes' protobuf encoding and JSON, driven by a table of message
//! descriptors. No Rust API type is involved, so a new kind needs no code. The same descriptors are
//! used to add the JSON keys that Go always writes.
//!
//! Upstream: apimachinery/pkg/runtime/serializer/protobuf. See `docs/adr/017-*`.

mod complete;
mod decode;
mod descriptor;
mod encode;
mod envelope;
mod error;
mod nulls;
mod source;
mod wire;

pub use complete::{complete, complete_for_storage, is_complete, omitted_if_zero, zero_value};
pub use envelope::{List, from_json, is_known, to_json, tokens, watch_frame, watch_frame_of};
pub use error::Error;
pub use nulls::NullWriter;

/// The media type of objects and lists.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
/// The media type of a watch.
pub const WATCH_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";
