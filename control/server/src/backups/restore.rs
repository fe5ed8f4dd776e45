//! Restores a snapshot, as the start of a new cluster.

use super::{Progress, open};
use crate::config::ServerConfig;
use crate::datastore::Datastore;
use anyhow::{Result, ensure};
use caravel_store::backup::BackupHead;
use std::path::{Path, PathBuf};

/// The arguments of a restore.
#[derive(Clone, Copy, Debug)]
pub struct Restore<'a> {
    pub file: &'a Path,
    /// A directory with the keys that the backup is encrypted with, where this machine has none.
    pub keys: Option<&'a Path>,
    /// Whether an existing datastore is moved aside. Otherwise it is an error.
    pub replace: bool,
}

/// Replaces the datastore that `config` names. The server must not run. Returns the new path of the old store, if there was one.
///
/// # Errors
/// The backup is damaged or encrypted with other keys, a datastore exists without `replace`, or a server has it open.
pub fn restore(
    config: &ServerConfig,
    options: Restore<'_>,
    progress: Progress<'_>,
) -> Result<(BackupHead, Option<PathBuf>)> {
    let own_keys = config.etc_dir.join("keys");
    let backup = open(options.file, options.keys.unwrap_or(&own_keys))?;
    let head = backup.head.clone();
    let missing = Vec::from_iter(config.data_dir.ancestors().take_while(|dir| !dir.exists()));
    let datastore = Datastore::lock(config)?;
    let db = datastore.current().dir;
    ensure!(
        options.replace || !caravel_store::is_begun(&db),
        "{} already contains a datastore; pass --replace to move it aside",
        db.display()
    );
    let mut progress = |objects| progress(objects, head.objects);
    let replaced = datastore.replace(backup, options.keys, &mut progress);
    if replaced.is_err() {
        _ = missing.into_iter().try_for_each(std::fs::remove_dir);
    }
    Ok((head, replaced?))
}
