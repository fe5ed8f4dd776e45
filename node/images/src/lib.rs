//! Container images on one machine: pulls from registries and peers, import of archives, and layers that are unpacked once and shared by
//! every container as overlay lower directories. See docs/operate/images.md.
//!
//! Accepts what containerd and the kubelet accept, but trusts no archive, registry or peer: every blob is verified against its digest,
//! and every layer is unpacked beneath one directory with limits on entries and bytes.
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
