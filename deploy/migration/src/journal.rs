//! Records a machine's migration, so that it can be resumed, reverted or finished once the old API is gone.
//!
//! The record has a join token, and for a time the new CA's key. It is therefore stored beside the keys, and only root reads it.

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
    pub installation: Installation,
    pub role: Role,
    pub node: String,
    /// The old server CA, in PEM.
    pub old_ca: String,
    /// The URL of the first server's API.
    pub url: String,
    /// The text of Caravel's configuration file before the migration, and the settings to add to it.
    pub config_before: String,
    pub settings: Mapping,
    /// The old service's proxy variables.
    pub environment: BTreeMap<String, String>,
    /// It is empty on a node, which cannot read the cluster.
    pub cluster: Cluster,
    /// The first server has it until the export.
    pub founding: Option<Founding>,
    /// The names of the volumes' directories. They are recorded before the first one is renamed.
    pub volumes: Vec<String>,
    pub done: Vec<Step>,
    pub direction: Direction,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Cluster {
    /// The names of the old servers' Nodes.
    pub servers: Vec<String>,
    pub api_urls: Vec<String>,
    /// The machine behind each URL of an API server or a kubelet.
    pub listeners: BTreeMap<String, String>,
    pub inventory: Inventory,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Founding {
    pub authority: AuthorityPem,
    pub tokens: Vec<StoredToken>,
    /// The lines that tell the user what to run on the other machines.
    pub instructions: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    Forward,
    /// With the steps that are done.
    Reverting(Vec<RevertStep>),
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

    /// Caravel may be upgraded between a move and its revert.
    #[test]
    fn a_recorded_journal_is_read_without_loss() {
        let recorded = include_str!("../../../tests/upgrade/formats/migration.json");
        let journals: Vec<Journal> = serde_json::from_str(recorded).unwrap();
        let recorded: Value = serde_json::from_str(recorded).unwrap();
        assert_eq!(serde_json::to_value(journals).unwrap(), recorded);
    }
}
