//! Request and response encodings: JSON, YAML, protobuf, Table and older API versions.

pub(crate) mod indent;
pub(crate) mod protobuf;
pub(crate) mod respond;
pub(crate) mod shape;
pub(crate) mod version;
