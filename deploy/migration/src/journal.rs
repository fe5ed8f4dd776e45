//! Records the state of a machine's migration from k3s or kubeadm to Caravel in a *journal*. With
//! it, the migration can be resumed, reverted or finished even when the old API is gone. The *first
//! server* is the server that exports the objects and creates the new cluster.
//!
//! The journal contains a join token, and temporarily the new CA's key. It is therefore stored in
//! `/etc/caravel` with Caravel's other keys, and only root can read it.

use crate::cluster::changes::Inventory;
use crate::installation::Installation;
use crate::settings::Mapping;
use crate::steps::{RevertStep, Role, Step};
use anyhow::{Context as _, Result, bail};
use caravel_auth::AuthorityPem;
use caravel_auth::join::StoredToken;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;

const DIRECTORY: &str = "/etc/caravel";
const FILE: &str = "/etc/caravel/migration.json";

#[derive(Serialize, Deserialize)]
pub struct Journal {
    /// The old k3s or kubeadm installation on this machine.
    pub installation: Installation,
    pub role: Role,
    pub node: String,
    /// The old server CA, in PEM.
    pub old_ca: String,
    /// The URL of the first server's API.
    pub url: String,
    /// The text of Caravel's configuration file before the migration.
    pub config_before: String,
    /// The settings to add to that file.
    pub settings: Mapping,
    /// The HTTP proxy variables of the old systemd service.
    pub environment: BTreeMap<String, String>,
    /// The data that was read from the old cluster. It is empty on a worker node, which is not allowed to
    /// list the cluster's objects.
    pub cluster: Cluster,
    /// Only the first server has these credentials, and only until the export.
    pub founding: Option<Founding>,
    /// The directory names of the local volumes. They are recorded before any directory is moved.
    pub volumes: Vec<String>,
    /// The steps of the migration that are complete.
    pub done: Vec<Step>,
    pub direction: Direction,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Cluster {
    /// The names of the old servers' Nodes.
    pub servers: Vec<String>,
    pub api_urls: Vec<String>,
    /// The name of the machine behind each URL of an API server or a kubelet.
    pub listeners: BTreeMap<String, String>,
    /// A digest of each exported object. A revert compares them with the current objects, to find
    /// the changes that reverting would lose.
    pub inventory: Inventory,
}

/// The credentials with which the new cluster is created.
#[derive(Clone, Serialize, Deserialize)]
pub struct Founding {
    /// The new cluster's CAs and token signing key.
    pub authority: AuthorityPem,
    pub tokens: Vec<StoredToken>,
    /// The lines that tell the user what to run on the other machines.
    pub instructions: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    Forward,
    /// The migration is being reverted, and these steps of the revert are done.
    Reverting(Vec<RevertStep>),
    /// The old installation is being deleted, so a revert is no longer possible.
    Finishing,
}

/// Excludes other `migrate` commands on this machine until the result is dropped.
pub fn lock() -> Result<File> {
    let directory = fs::create_dir_all(DIRECTORY).and_then(|()| File::open(DIRECTORY));
    let directory = directory.with_context(|| format!("open {DIRECTORY}"))?;
    if directory.try_lock().is_err() {
        bail!("another `caravel migrate` is running on this machine");
    }
    Ok(directory)
}

impl Journal {
    pub fn load() -> Result<Option<Self>> {
        let bytes = match fs::read(FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("read {FILE}"))?,
        };
        serde_json::from_slice(&bytes).with_context(|| format!("parse {FILE}"))
    }

    pub fn save(&self) -> Result<()> {
        caravel_host::files::replace(FILE, serde_json::to_vec(self)?, 0o600)
            .with_context(|| format!("write {FILE}"))
    }

    pub fn remove(self) -> Result<()> {
        caravel_host::files::remove(FILE.as_ref()).with_context(|| format!("remove {FILE}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    /// An earlier release's journal must stay readable, because Caravel may be upgraded between a
    /// migration and its revert.
    #[test]
    fn a_recorded_journal_is_read_without_loss() {
        let recorded = include_str!("../../../tests/upgrade/formats/migration.json");
        let journals: Vec<Journal> = serde_json::from_str(recorded).unwrap();
        let recorded: Value = serde_json::from_str(recorded).unwrap();
        assert_eq!(serde_json::to_value(journals).unwrap(), recorded);
    }
}
