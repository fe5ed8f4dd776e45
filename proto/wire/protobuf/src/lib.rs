//! Kubernetes' protobuf encoding, transcoded to and from JSON by descriptors. No Rust type is involved, so a kind costs no code.
//! The same descriptors complete JSON with the keys that Go always writes.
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
