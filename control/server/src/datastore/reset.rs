//! Turns a stopped server into a single-member cluster that keeps all its data, as k3s's
//! `--cluster-reset` does (ADR 50).

use crate::config::ServerConfig;
use crate::datastore::Datastore;
use anyhow::{Context as _, Result};
use caravel_store::backup::{BackupHead, Survivor};
use std::path::PathBuf;

/// The outcome of a reset.
#[derive(Debug)]
pub enum Reset {
    /// The server was already the only member, so nothing was changed.
    NotNeeded,
    Done {
        /// The datastore's revision, and how many objects were kept.
        kept: BackupHead,
        /// The path to which the old datastore was moved.
        old: Option<PathBuf>,
    },
}

/// Blocks until the new datastore is on disk.
///
/// # Errors
/// The server is running, or its datastore is absent or damaged.
pub fn run(config: &ServerConfig) -> Result<Reset> {
    let datastore = Datastore::lock(config)?;
    datastore.ensure_stopped()?;
    // Read this replica's objects and the IDs of the other members from its disk.
    let survivor = Survivor::read(&datastore.current()).context("read the datastore")?;
    if survivor.others.is_empty() {
        return Ok(Reset::NotNeeded);
    }
    let kept = survivor.backup.head.clone();
    // Restore those objects like a backup, without reporting progress.
    let old = datastore.replace(survivor.backup, None, &mut |_| ())?;
    Ok(Reset::Done { kept, old })
}
