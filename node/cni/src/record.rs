//! The on-disk record of one *attachment*: a pod's connection to the network by CNI plugins. It has
//! everything that the DEL needs, even if the pod or the configuration has changed since the ADD.

use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{CniError, Network, failed};

/// A pod's connection to the built-in network's bridge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Link {
    pub host_interface: String,
    /// The pod's addresses, each with its gateway.
    pub addresses: Vec<(IpAddr, IpAddr)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    /// A random ID, which is new for each ADD.
    pub container_id: String,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub netns: PathBuf,
    /// The network configuration that the ADD used. After a failed DEL, it lists only the plugins
    /// whose DEL failed.
    pub network: Network,
    pub bin_dirs: Vec<PathBuf>,
    /// The arguments for `runtimeConfig`, by capability.
    pub capabilities: Map<String, Value>,
    /// The pod's link on Caravel's built-in network, if the plugins are chained after that network.
    pub builtin: Option<Link>,
    /// The last plugin's result. It is `None` until the ADD has succeeded.
    pub result: Option<Value>,
    pub addresses: Vec<IpAddr>,
    /// Whether the attachment is no longer in use, so that only its DEL remains to be done.
    pub released: bool,
}

impl Record {
    pub fn is_live(&self) -> bool {
        self.result.is_some() && !self.released
    }

    pub fn path(directory: &Path, container_id: &str) -> PathBuf {
        directory.join(format!("{container_id}.json"))
    }

    pub fn read(path: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(path)?)?)
    }

    /// Reads all records, and removes damaged files, such as half-written ones.
    pub fn read_all(directory: &Path) -> Vec<Self> {
        let mut records = Vec::new();
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            match Self::read(&path) {
                Ok(record) if path == Self::path(directory, &record.container_id) => {
                    records.push(record)
                }
                // An error from the operating system does not mean that the content is damaged.
                Err(error) if error.raw_os_error().is_some() => {
                    tracing::warn!(path = %path.display(), %error, "cannot read a CNI record");
                }
                other => {
                    tracing::warn!(path = %path.display(), error = ?other.err(), "removing a damaged CNI record");
                    let _ = fs::remove_file(path);
                }
            }
        }
        records
    }

    /// Writes the record atomically. A power failure may lose the write, but leaves no partial
    /// file.
    pub fn save(&self, directory: &Path) -> Result<(), CniError> {
        let path = Self::path(directory, &self.container_id);
        let write = || {
            // The directory is private, because a configuration may hold credentials.
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(directory)?;
            let mut new = caravel_host::files::Replacement::new(&path, 0o644)?;
            new.write_all(&serde_json::to_vec(self)?)?;
            new.commit_content()
        };
        caravel_host::blocking(write).map_err(failed("write", &path))
    }
}
