//! The parts of an image that a container needs: its default settings and the directories of its layers.
//!
//! These types are plain data, without I/O.

use std::path::PathBuf;

/// An image that is fully present on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// The image ID: the digest of its configuration, as `status.imageID` shows it.
    pub id: String,
    /// All of its tags and digest references, normalized.
    pub references: Vec<String>,
    /// The size in bytes of its manifest and its compressed layers.
    pub size: u64,
    pub config: ImageConfig,
    /// Unpacked layers, topmost first: the `lowerdir` list of an overlay.
    pub layers: Vec<PathBuf>,
}

/// The part of an image's configuration that containers inherit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageConfig {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// `NAME=value`, in the image's order.
    pub env: Vec<String>,
    /// As the image specifies it: empty, `uid`, `user`, `uid:gid` or `user:group`.
    pub user: String,
    pub working_dir: String,
    pub volumes: Vec<PathBuf>,
    pub stop_signal: Option<String>,
}
