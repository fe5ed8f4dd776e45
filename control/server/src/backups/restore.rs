//! Restores a snapshot of the datastore. The restored datastore starts a new cluster.

use super::lockouts::{self, Lockouts};
use super::{Progress, open};
use crate::config::ServerConfig;
use crate::datastore::Datastore;
use anyhow::{Context as _, Result, ensure};
use caravel_client::describe;
use caravel_store::StoreConfig;
use caravel_store::backup::{Backup, BackupHead, Survivor};
use std::path::{Path, PathBuf};

/// The arguments of a restore.
#[derive(Clone, Copy, Debug)]
pub struct Restore<'a> {
    pub file: &'a Path,
    /// A directory with the keys that the snapshot is encrypted with. The default is this
    /// machine's key directory.
    pub keys: Option<&'a Path>,
    /// Whether an existing datastore is moved aside. If false, an existing datastore is an error.
    pub replace: bool,
}

/// The outcome of a restore.
#[derive(Debug)]
pub struct Restored {
    pub head: BackupHead,
    /// The path to which the old datastore was moved, if there was one.
    pub old_datastore: Option<PathBuf>,
    /// Describes the revocations and rotations since the snapshot that stay in force, or says why
    /// they are unknown.
    pub kept: Result<Vec<String>, String>,
}

/// Replaces the datastore that `config` names. The server must be stopped.
///
/// # Errors
/// The snapshot is damaged or encrypted with other keys, a datastore exists without `replace`, or a
/// server has it open.
pub fn restore(
    config: &ServerConfig,
    options: Restore<'_>,
    progress: Progress<'_>,
) -> Result<Restored> {
    let own_keys = config.etc_dir.join("keys");
    let open = || open(options.file, options.keys.unwrap_or(&own_keys));
    let mut backup = open()?;
    let head = backup.head.clone();
    // The directories that do not exist yet. They are removed again if the restore fails.
    let created_dirs = Vec::from_iter(config.data_dir.ancestors().take_while(|dir| !dir.exists()));
    let datastore = Datastore::lock(config)?;
    let db = datastore.current().dir;
    ensure!(
        options.replace || !caravel_store::contains_datastore(&db),
        "{} already contains a datastore; pass --replace to move it aside",
        db.display()
    );
    datastore.ensure_stopped()?;
    let kept = match lockouts_since(open()?, &datastore.current()) {
        Ok(lockouts) => {
            backup.overrides = lockouts.overrides;
            Ok(lockouts.descriptions)
        }
        Err(error) => Err(describe(&error)),
    };
    let mut progress = |objects| progress(objects, head.objects);
    let replaced = datastore.replace(backup, options.keys, &mut progress);
    if replaced.is_err() {
        _ = created_dirs.into_iter().try_for_each(std::fs::remove_dir);
    }
    Ok(Restored {
        head,
        old_datastore: replaced?,
        kept,
    })
}

fn lockouts_since(snapshot: Backup<'_>, replaced: &StoreConfig) -> Result<Lockouts> {
    // Without this file, the datastore would not open, and an attempt could create a key.
    ensure!(
        replaced.dir.join("guard").exists(),
        "this machine has no later datastore"
    );
    let replaced = Survivor::read(replaced).context("the old datastore cannot be read")?;
    let is_later = replaced.backup.head.revision > snapshot.head.revision;
    let ranges = lockouts::ranges();
    let (snapshot, replaced) = (snapshot.select(&ranges)?, replaced.backup.select(&ranges)?);
    lockouts::since(&snapshot, &replaced, is_later)
        .context("the old datastore is of another cluster")
}
