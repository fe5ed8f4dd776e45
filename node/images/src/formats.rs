//! Parsers for the formats of container images: names, manifests, compression and tar.

pub mod compression;
pub mod json;
pub mod manifest;
pub mod platform;
pub mod reference;
pub mod tarball;
