//! The one YAML reader and writer, for the API and for every configuration file.
//!
//! It reads as Kubernetes does (`sigs.k8s.io/yaml` over go-yaml v2): YAML 1.1 scalars, merge keys, non-string keys, byte
//! order marks. Nesting and alias expansion are bounded, so time and memory are a small multiple of the input.
//!
//! [`to_json`] is for manifests, [`from_str`] for configuration files. A configuration file is refused where Kubernetes
//! would drop the start of an unquoted value, as in `password: !secret`.

mod encoding;
mod error;
mod events;
mod json;
mod keys;
mod scalar;
mod settings;
mod tree;
mod typed;
mod unquoted;
mod write;

pub use encoding::{decode, read_file};
pub use error::Error;
pub use json::{Step, documents_to_json, to_json};
pub use keys::{KeyWarnings, check_keys, check_keys_of_documents, duplicate_keys};
pub use scalar::boolean;
pub use settings::{Setting, settings};
pub use typed::{Entries, from_str};
pub use write::to_string;

#[cfg(test)]
mod tests;
