//! The JSON codec of every Kubernetes type, compiled once.
//!
//! serde is generic: each crate that calls `serde_json` on a Pod compiles its own decoder for the 200 types inside it, and another
//! one for each input (bytes, text, `Value`). The functions here have the same names and call one non-generic copy.
//! `tests/tidy` fails when another crate has a copy. See `docs/adr/017-*`.

mod deserializer;
mod json;
mod json_source;
mod kinds;
pub mod passes;
pub mod pod_preset;
pub mod source;
pub mod splice;
pub mod tape;
pub mod time;

pub use json::{Codec, clone, from_slice, from_source, from_value, to_value, to_vec};
pub use json_source::JsonSource;
