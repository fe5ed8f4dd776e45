//! Salvages a stopped server's damaged datastore. The part that is still readable becomes a new
//! cluster, with this server as its only member (ADR 95).

use crate::config::ServerConfig;
use crate::datastore::Datastore;
use anyhow::{Context as _, Result, ensure};
use caravel_store::backup::{Loss, Salvage};
use std::path::PathBuf;

/// The outcome of a salvage.
#[derive(Debug)]
pub struct Salvaged {
    /// Why the server refused to open the old datastore.
    pub damage: String,
    /// The number of objects that were kept.
    pub objects: u64,
    /// The part of the Raft log that could not be recovered.
    pub loss: Loss,
    /// The path to which the old datastore was moved.
    pub old: Option<PathBuf>,
}

/// Blocks until the new datastore is on disk. Returns `None` if nothing is damaged, so repeating the command is harmless.
///
/// # Errors
/// The server is running; more than its log is damaged; or the cluster has other servers, and `may_reset` is false.
pub fn run(config: &ServerConfig, may_reset: bool) -> Result<Option<Salvaged>> {
    let datastore = Datastore::lock(config)?;
    datastore.ensure_stopped()?;
    let current = datastore.current();
    let reading = || format!("salvage {}", current.dir.display());
    let Some(salvage) = Salvage::read(&current).with_context(reading)? else {
        return Ok(None);
    };
    // `survivor` holds the readable objects as a backup, and lists the cluster's other servers.
    ensure!(
        may_reset || salvage.survivor.others.is_empty(),
        "this cluster has other servers, which may have all writes. If a majority can run, remove this server and join it again. Otherwise run \
         `caravel server --cluster-reset` on one whose disk is intact. If there is none, stop all servers and add --cluster-reset"
    );
    Ok(Some(Salvaged {
        damage: salvage.damage,
        objects: salvage.survivor.backup.head.objects,
        loss: salvage.loss,
        old: datastore.replace(salvage.survivor.backup, None, &mut |_| ())?,
    }))
}
