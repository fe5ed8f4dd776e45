//! The node's image store. It pulls images from registries and peers, and imports archives. Each
//! layer is unpacked once, and containers share it as an overlay lower directory. See
//! docs/operate/images.md.
//!
//! A *blob* is a file that is stored under its digest. A *document* is an image index, a manifest
//! or a configuration. A *diff ID* (`diff` in the code) is the digest of a layer's uncompressed
//! tar. A *peer* is another node of the cluster.
//!
//! The store accepts what containerd and the kubelet accept, but trusts no archive, registry or
//! peer: every blob is verified against its digest, and every layer is unpacked beneath one
//! directory with limits on entries and bytes.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod archive;
mod blobs;
mod collection;
mod compression;
mod config_file;
mod credentials;
#[cfg(any(test, feature = "test-hooks"))]
mod fake;
mod flights;
mod image;
mod images;
mod implied;
mod index;
mod ingest;
mod json;
mod layer;
mod lease;
mod manifest;
mod mutex;
mod platform;
mod pull;
mod reference;
mod registries;
mod repository;
mod rooted;
mod scratch;
mod settings;
mod sharing;
mod space;
mod store;
mod tar_split;
mod tarball;
mod unpack;

pub use archive::ImportError;
pub use blobs::BlobError;
pub use config_file::ConfigError;
pub use credentials::keyring::{Credential, Keyring, KeyringError, Owner};
pub use credentials::provider::{Account, Provider, ProviderError, Providers, TokenAttributes};
#[cfg(any(test, feature = "test-hooks"))]
pub use fake::FakeImages;
pub use flights::{PullError, Pulled, Reason};
pub use image::{Image, ImageConfig};
pub use images::Images;
pub use layer::{LayerError, Limits};
pub use pull::PeerUse;
pub use reference::{InvalidReference, Reference};
pub use registries::Registries;
pub use settings::Settings;
pub use sharing::{Origin, Peer, PeerBody, PeerError, PeerRequest, Peers};
pub use store::{ImageStore, StoreError};
pub use tarball::count_entries;

#[cfg(test)]
mod tests;
