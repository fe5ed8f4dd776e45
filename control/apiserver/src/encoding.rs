//! Request and response encodings: JSON, YAML, protobuf, Table and older API versions.

pub(crate) mod cached;
pub(crate) mod cost;
pub(crate) mod frame;
pub(crate) mod indent;
pub(crate) mod list;
pub(crate) mod respond;
pub(crate) mod scale;
pub(crate) mod shape;
pub(crate) mod version;
