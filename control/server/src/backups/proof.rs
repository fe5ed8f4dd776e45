//! Records the outcome of a snapshot's trial restore in the hidden file `.NAME.proof` beside the
//! snapshot (ADR 95).
//!
//! A *trial restore* tests a snapshot by restoring it into a scratch directory. The record has the
//! snapshot's length and checksum, so it is ignored if a different file later takes the same name.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

const PROOF_SUFFIX: &str = ".proof";
const CHECKSUM_BYTES: u64 = 32;

/// Whether a snapshot is known to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The snapshot was restored, and the restored store could be opened.
    Proven,
    /// The trial failed or could not run, for this reason.
    Failed(String),
    /// There is no record, as for a manual snapshot or one of release 0.5.0.
    Unchecked,
}

#[derive(Serialize, Deserialize)]
struct Record {
    bytes: u64,
    /// The checksum that a snapshot stores in its last 32 bytes, in hexadecimal.
    checksum: String,
    failure: Option<String>,
}

impl Proof {
    pub(super) fn damaged() -> Self {
        Self::Failed("it is damaged: its checksum does not match".to_owned())
    }

    pub(super) fn load(snapshot: &Path) -> Self {
        let text = fs::read(path(snapshot)).unwrap_or_default();
        match (serde_json::from_slice::<Record>(&text), identify(snapshot)) {
            (Ok(record), Ok((bytes, checksum)))
                if record.bytes == bytes && record.checksum == checksum =>
            {
                record.failure.map_or(Self::Proven, Self::Failed)
            }
            _ => Self::Unchecked,
        }
    }

    pub(super) fn save(&self, snapshot: &Path) -> io::Result<()> {
        let failure = match self {
            Self::Proven => None,
            Self::Failed(reason) => Some(reason.clone()),
            Self::Unchecked => return fs::remove_file(path(snapshot)),
        };
        let (bytes, checksum) = identify(snapshot)?;
        let record = Record {
            bytes,
            checksum,
            failure,
        };
        caravel_host::files::replace(path(snapshot), serde_json::to_vec(&record)?, 0o600)
    }
}

/// Whether a snapshot matches the SHA-256 checksum in its last 32 bytes. This needs no key.
///
/// # Errors
/// The file cannot be read.
pub fn is_intact(snapshot: &Path) -> io::Result<bool> {
    let file = File::open(snapshot)?;
    let (mut sum, mut stored) = (Sha256::new(), Vec::new());
    let length = file.metadata()?.len().saturating_sub(CHECKSUM_BYTES);
    let mut content = BufReader::new((&file).take(length));
    while !content.fill_buf()?.is_empty() {
        let buffered = content.buffer().len();
        sum.update(content.buffer());
        content.consume(buffered);
    }
    file.take(CHECKSUM_BYTES).read_to_end(&mut stored)?;
    Ok(sum.finalize()[..] == stored)
}

/// Deletes the records of snapshots that were deleted or renamed.
pub(super) fn remove_orphans(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let snapshot = name
            .strip_prefix('.')
            .and_then(|rest| rest.strip_suffix(PROOF_SUFFIX));
        let snapshot = snapshot.filter(|name| name.ends_with(super::SUFFIX));
        if snapshot.is_some_and(|name| matches!(dir.join(name).try_exists(), Ok(false))) {
            // A record that cannot be deleted only wastes space.
            _ = fs::remove_file(entry.path());
        }
    }
}

fn path(snapshot: &Path) -> PathBuf {
    let name = snapshot.file_name().unwrap_or_default().display();
    snapshot.with_file_name(format!(".{name}{PROOF_SUFFIX}"))
}

/// Returns the snapshot's length and checksum.
fn identify(snapshot: &Path) -> io::Result<(u64, String)> {
    let file = File::open(snapshot)?;
    let bytes = file.metadata()?.len();
    let mut checksum = [0; 32];
    file.read_exact_at(&mut checksum, bytes.saturating_sub(CHECKSUM_BYTES))?;
    Ok((bytes, hex::encode(checksum)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_proof_holds_only_for_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let snapshot = dir.path().join("caravel-1-2.snapshot");
        let record = dir.path().join(".caravel-1-2.snapshot.proof");
        let recorded = include_str!("../../../../tests/upgrade/formats/snapshot-proof.json");
        fs::write(&record, recorded).unwrap();
        // The record is for a snapshot of 40 bytes, each with the value 7.
        for (content, expected) in [
            (&[7; 40][..], Proof::Proven),
            (&[7; 39], Proof::Unchecked),
            (&[8; 40], Proof::Unchecked),
        ] {
            fs::write(&snapshot, content).unwrap();
            remove_orphans(dir.path());
            assert_eq!(Proof::load(&snapshot), expected);
        }
        fs::remove_file(snapshot).unwrap();
        remove_orphans(dir.path());
        assert!(!record.exists());
    }
}
