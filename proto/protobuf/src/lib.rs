//! Kubernetes' protobuf encoding, transcoded to and from JSON by descriptors. No Rust type is involved, so a kind costs no code.
//!
//! Upstream: apimachinery/pkg/runtime/serializer/protobuf. See `docs/adr/017-*`.

mod decode;
mod descriptor;
mod encode;
mod envelope;
mod error;
mod wire;

pub use envelope::{List, from_json, is_known, to_json, watch_frame};
pub use error::Error;

/// The media type of objects and lists.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
/// The media type of a watch.
pub const WATCH_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";
