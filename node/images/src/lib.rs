//! The node's image store. It pulls images from registries and peers, and imports archives. Each
//! layer is unpacked once, and containers share it as an overlay lower directory. See
//! docs/operate/images.md.
//!
//! A *blob* is a file that is stored under its digest. A *document* is an image index, a manifest
//! or a configuration. A *diff ID* is the digest of a layer's uncompressed tar. A *peer* is another
//! node of the cluster.
//!
//! The store accepts what containerd and the kubelet accept, but trusts no archive, registry or
//! peer: every blob is verified against its digest, and every layer is unpacked beneath one
//! directory with limits on entries and bytes.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod archive;
#[cfg(any(test, feature = "test-hooks"))]
mod fake;
mod formats;
mod image;
mod images;
mod mutex;
mod pull;
mod sharing;
mod store;
mod unpack;

pub use archive::ImportError;
#[cfg(any(test, feature = "test-hooks"))]
pub use fake::FakeImages;
pub use formats::reference::{InvalidReference, Reference};
pub use formats::tarball::count_entries;
pub use image::{Image, ImageConfig};
pub use images::Images;
pub use pull::PeerUse;
pub use pull::config_file::ConfigError;
pub use pull::credentials::keyring::{Credential, Keyring, KeyringError, Owner};
pub use pull::credentials::provider::{
    Account, Provider, ProviderError, Providers, TokenAttributes,
};
pub use pull::flights::{PullError, Pulled, Reason};
pub use pull::registries::Registries;
pub use sharing::{Origin, Peer, PeerBody, PeerError, PeerRequest, Peers};
pub use store::blobs::BlobError;
pub use store::settings::Settings;
pub use store::{ImageStore, StoreError};
pub use unpack::layer::{LayerError, Limits};

#[cfg(test)]
mod tests;
