//! The runtime's side of the Container Network Interface, versions 0.1.0 to 1.1.0 (ADR 67).
//!
//! `config` selects a network configuration, `chain` runs its plugins through `invoke`, and `attachments` records each ADD before it
//! runs, so that every ADD gets its DEL. `builtin` presents the built-in network as a plugin. Follows libcni and containerd's go-cni.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod attachments;
pub mod builtin;
mod chain;
pub mod config;
mod invoke;
pub mod netns;
mod record;
mod result;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use attachments::{Attachments, Request};
pub use chain::find_plugins;
pub use config::Network;
pub use invoke::PluginError;

/// The pod's primary interface.
pub const INTERFACE: &str = "eth0";
/// The directory of the attachment records, relative to the node's data directory.
pub const DIRECTORY: &str = "cni";

#[derive(Clone, Debug)]
pub struct Settings {
    pub conf_dir: PathBuf,
    /// The directories of the plugin executables, searched in order.
    pub bin_dirs: Vec<PathBuf>,
    pub netns_dir: PathBuf,
    /// The time limit of one call to one plugin.
    pub timeout: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum CniError {
    #[error("plugin type={plugin:?} failed ({operation}): {source}")]
    Plugin {
        plugin: String,
        operation: &'static str,
        source: PluginError,
    },
    #[error("the plugins returned no usable address for {INTERFACE}")]
    NoAddress,
    #[error("the plugins returned the address {address}, which {holder} already has")]
    Duplicate { address: IpAddr, holder: String },
    #[error("the plugins replaced the built-in network's address {0}")]
    Replaced(IpAddr),
    #[error("the pod's previous attachment is not deleted yet: {0}")]
    Previous(Box<CniError>),
    #[error("{doing}: {source}")]
    Io {
        doing: String,
        source: std::io::Error,
    },
}

fn failed(doing: &str, path: &std::path::Path) -> impl FnOnce(std::io::Error) -> CniError + use<> {
    let doing = format!("{doing} {}", path.display());
    |source| CniError::Io { doing, source }
}
