//! Snapshots of the datastore, also called backups: listing, scheduled saving, verification and
//! restore (ADR 95).
//!
//! A *trial restore* restores a snapshot into a scratch directory and opens the result. If that succeeds, the snapshot
//! is *proven*. Old snapshots that may be good are deleted only after a newer one has been proven.

pub(crate) mod last_backup;
mod lockouts;
pub(crate) mod manual;
mod proof;
mod restore;
mod retention;
pub mod s3;
mod schedule;
mod scratch;
mod scrub;
#[cfg(test)]
mod tests;
mod upload;
mod verify;

pub use proof::{Proof, is_intact};
pub use restore::{Restore, Restored, restore};
pub use s3::S3Config;
pub(crate) use schedule::{Schedule, follow};
pub use verify::{Verified, verify};

use anyhow::{Context, Result, anyhow};
use caravel_store::backup::{self, Backup, BackupError, BackupHead};
use caravel_store::keys::KeyError;
use std::fs;
use std::io::BufReader;
use std::path::{Path, PathBuf};

/// The suffix of a snapshot's file name.
const SUFFIX: &str = ".snapshot";

/// A backup on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupFile {
    pub path: PathBuf,
    pub bytes: u64,
    /// The file's header, or `None` if it cannot be read.
    pub head: Option<BackupHead>,
    pub proof: Proof,
}

/// The backups in `dir`, oldest first; none if there is no such directory. Each file is read to
/// its end, because it may have been damaged since its trial restore.
///
/// # Errors
/// A directory that cannot be read.
pub fn list_checked(dir: &Path) -> Result<Vec<BackupFile>> {
    let mut found = list(dir)?;
    for file in &mut found {
        match is_intact(&file.path) {
            Ok(true) => {}
            Ok(false) => file.proof = Proof::damaged(),
            // An unreadable file is not known to be damaged, but neither to restore.
            Err(_) if file.proof == Proof::Proven => file.proof = Proof::Unchecked,
            Err(_) => {}
        }
    }
    Ok(found)
}

/// As [`list_checked`], but with the recorded proofs, and without reading the whole files.
fn list(dir: &Path) -> Result<Vec<BackupFile>> {
    let files = match fs::read_dir(dir) {
        Ok(files) => files,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| format!("read {}", dir.display())),
    };
    let mut found = Vec::new();
    for file in files.flatten() {
        let path = file.path();
        if !path.to_string_lossy().ends_with(SUFFIX) {
            continue;
        }
        let head = fs::File::open(&path)
            .ok()
            .and_then(|file| backup::head(file).ok());
        let bytes = file.metadata().map(|meta| meta.len()).unwrap_or(0);
        let proof = Proof::load(&path);
        found.push(BackupFile {
            path,
            bytes,
            head,
            proof,
        });
    }
    let order = |head: &BackupHead| (head.created, head.revision);
    found.sort_by_key(|file| (file.head.as_ref().map(order), file.path.clone()));
    Ok(found)
}

/// The name of a backup's file.
#[must_use]
pub fn file_name(head: &BackupHead) -> String {
    format!("caravel-{}-{}{SUFFIX}", head.created, head.revision)
}

/// A callback that gets the number of objects restored so far, and the total.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// Starts to read a backup, with the key ring in the directory `keys`.
fn open(file: &Path, keys: &Path) -> Result<Backup<'static>> {
    let from = fs::File::open(file).with_context(|| format!("open {}", file.display()))?;
    backup::read(BufReader::new(from), keys).map_err(|error| {
        let (file, keys) = (file.display(), keys.display());
        let remedy = "Run this on a server of the snapshot's cluster, or pass --keys with a copy of that server's keys directory";
        match error {
            BackupError::Keys(KeyError::Missing(_)) => {
                anyhow!("no encryption keys in {keys}. {remedy}")
            }
            BackupError::Key(key) => {
                anyhow!("{file} is encrypted with key {key}, which is not in {keys}. {remedy}")
            }
            error => anyhow::Error::new(error).context(format!("read {file} with the keys in {keys}")),
        }
    })
}
