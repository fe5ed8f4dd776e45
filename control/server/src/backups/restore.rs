//! Restores a snapshot of the datastore. The restored datastore starts a new cluster.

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
    /// A directory with the keys that the snapshot is encrypted with. The default is this
    /// machine's key directory.
    pub keys: Option<&'a Path>,
    /// Whether an existing datastore is moved aside. If false, an existing datastore is an error.
    pub replace: bool,
}

/// Replaces the datastore that `config` names. The server must be stopped. Returns the snapshot's
/// header, and the path to which the old datastore was moved, if there was one.
///
/// # Errors
/// The snapshot is damaged or encrypted with other keys, a datastore exists without `replace`, or a
/// server has it open.
pub fn restore(
    config: &ServerConfig,
    options: Restore<'_>,
    progress: Progress<'_>,
) -> Result<(BackupHead, Option<PathBuf>)> {
    let own_keys = config.etc_dir.join("keys");
    let backup = open(options.file, options.keys.unwrap_or(&own_keys))?;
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
    let mut progress = |objects| progress(objects, head.objects);
    let replaced = datastore.replace(backup, options.keys, &mut progress);
    if replaced.is_err() {
        _ = created_dirs.into_iter().try_for_each(std::fs::remove_dir);
    }
    Ok((head, replaced?))
}
