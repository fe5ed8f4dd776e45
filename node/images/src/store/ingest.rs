//! A partial download of a layer, stored as a file in the image store's `ingest/` directory. The
//! next attempt resumes the download, even in another process.
//!
//! The file's name depends on the repository, so a repository that sends wrong bytes, or stalls,
//! does not affect a download of the same layer from another repository.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::formats::compression::BUFFER_BYTES;
use crate::formats::manifest::Descriptor;

pub(crate) struct PartialDownload {
    path: PathBuf,
    /// The downloaded bytes. The file is locked exclusively while this value exists.
    file: File,
    hash: Sha256,
    length: u64,
}

pub(crate) fn path(directory: &Path, repository: &str, digest: &str) -> PathBuf {
    directory.join(hex::encode(Sha256::digest(format!(
        "{repository}@{digest}"
    ))))
}

impl PartialDownload {
    /// Opens and locks the file, and hashes the bytes that are already downloaded. Returns `None`
    /// while another pull holds the lock.
    pub fn open(path: &Path, blob: &Descriptor) -> io::Result<Option<Self>> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        match file.try_lock() {
            // The pull that had the lock before may have deleted the file between the open and the
            // lock.
            Ok(()) if file.metadata()?.nlink() > 0 => {}
            Ok(()) | Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        if file.metadata()?.len() > blob.size {
            file.set_len(0)?;
        }
        let mut hash = Sha256::new();
        let mut length = 0;
        let mut earlier = BufReader::with_capacity(BUFFER_BYTES, &file);
        loop {
            let chunk = earlier.fill_buf()?;
            if chunk.is_empty() {
                break;
            }
            let read = chunk.len();
            hash.update(chunk);
            length += read as u64;
            earlier.consume(read);
        }
        Ok(Some(Self {
            path: path.to_owned(),
            file,
            hash,
            length,
        }))
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    pub fn digest(&self) -> String {
        format!("sha256:{}", hex::encode(self.hash.clone().finalize()))
    }

    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        crate::store::space::ensure_free(&self.file)?;
        self.file.write_all(bytes)?;
        self.hash.update(bytes);
        self.length += bytes.len() as u64;
        Ok(())
    }

    pub fn clear(&mut self) -> io::Result<()> {
        self.hash = Sha256::new();
        self.length = 0;
        self.file.set_len(0)?;
        self.file.rewind()
    }

    /// Deletes the file. If this fails, garbage collection deletes it later.
    pub fn delete(self) {
        let _ = fs::remove_file(&self.path);
    }
}
