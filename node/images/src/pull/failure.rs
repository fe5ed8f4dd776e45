//! Why one attempt at a pull failed.

use std::io;
use std::path::PathBuf;

use crate::formats::platform::SelectError;
use crate::pull::repository::RegistryError;
use crate::store::StoreError;
use crate::store::blobs::BlobError;

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Select(#[from] SelectError),
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("write {path}: {source}")]
    Disk { path: PathBuf, source: io::Error },
    #[error("{0}")]
    Peers(String),
}
