//! The directory that receives the new binary in an upgrade. The directory is next to the installed
//! binary, so that installing takes only one rename.

use crate::program::Checksum;
use crate::protocol::{CHUNK, CallError};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The disk space that must remain free after an upload.
const MIN_FREE_BYTES: u64 = 64 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Staging {
    /// The path of the installed binary.
    pub installed: PathBuf,
    directory: PathBuf,
}

impl Staging {
    /// The directory is named after `daemon`, because a server and a node may share one binary.
    pub fn new(installed: PathBuf, daemon: &str) -> Self {
        let directory = installed.with_file_name(format!(".caravel-upgrade-{daemon}"));
        Self {
            installed,
            directory,
        }
    }

    pub fn parent(&self) -> &Path {
        self.installed.parent().unwrap_or(Path::new("/"))
    }

    /// The path of the uploaded binary.
    pub fn program(&self) -> PathBuf {
        self.directory.join("caravel")
    }

    /// The file to which the new binary writes its error, if it is started and fails before it has
    /// been installed.
    pub fn error_file(&self) -> PathBuf {
        self.directory.join("error")
    }

    pub fn clear(&self) -> io::Result<()> {
        if self.directory.symlink_metadata().is_err() {
            return Ok(());
        }
        fs::remove_dir_all(&self.directory)
    }

    /// Replaces any earlier upload with an empty file. Fails if the disk has no room for `size`
    /// bytes.
    pub fn begin(&self, size: u64) -> Result<(), CallError> {
        self.clear().map_err(self.failed_to("prepare"))?;
        let free = free_bytes(self.parent()).map_err(self.failed_to("prepare"))?;
        if free < size + MIN_FREE_BYTES {
            return Err(CallError::Refused(format!(
                "{} has {} MiB free, and the upgrade needs {}",
                self.parent().display(),
                free >> 20,
                (size + MIN_FREE_BYTES).div_ceil(1 << 20),
            )));
        }
        self.create_empty_upload().map_err(self.failed_to("create"))
    }

    fn create_empty_upload(&self) -> io::Result<()> {
        fs::DirBuilder::new().mode(0o700).create(&self.directory)?;
        File::create_new(self.program())?;
        Ok(())
    }

    /// Writes one chunk of the upload. `size` is the size of the whole binary.
    pub fn write(&self, offset: u64, size: u64, chunk: &[u8]) -> Result<(), CallError> {
        if chunk.len() > CHUNK || offset + chunk.len() as u64 > size {
            let why = "the part is too large, or extends past the end of the binary";
            return Err(CallError::Invalid(why.to_owned()));
        }
        let file = File::options().write(true).open(self.program());
        let written = file.and_then(|file| {
            file.write_all_at(chunk, offset)?;
            // Flush each chunk, because one large flush would delay Raft's writes to the same disk.
            file.sync_data()
        });
        written.map_err(self.failed_to("write"))
    }

    /// Makes the upload executable, if it is intact.
    pub fn verify(&self, expected: &Checksum) -> Result<(), CallError> {
        let found = Checksum::of(&self.program()).map_err(self.failed_to("read"))?;
        if found != *expected {
            let why = format!("the upload has the SHA-256 {found} instead of {expected}");
            return Err(CallError::Refused(why));
        }
        let mode = fs::metadata(&self.installed).map_or(0o755, |old| old.mode() & 0o777);
        let prepared = File::open(self.program()).and_then(|file| {
            file.set_permissions(fs::Permissions::from_mode(mode))?;
            file.sync_all()
        });
        prepared.map_err(self.failed_to("prepare"))
    }

    /// Moves the new binary over the installed one. This is the commit point of an upgrade.
    pub fn install(&self) -> io::Result<()> {
        caravel_host::files::rename(self.program(), &self.installed)?;
        if let Err(error) = caravel_host::files::flush_directory(self.parent()) {
            tracing::warn!(%error, "a power failure may bring the old binary back");
        }
        Ok(())
    }

    /// Returns a function that adds the failed operation to an I/O error.
    fn failed_to(&self, verb: &str) -> impl FnOnce(io::Error) -> CallError {
        let operation = format!("{verb} {}", self.program().display());
        move |error| CallError::Io(operation, error)
    }
}

fn free_bytes(directory: &Path) -> io::Result<u64> {
    let space = nix::sys::statvfs::statvfs(directory)?;
    Ok(space.blocks_available() * space.fragment_size())
}
