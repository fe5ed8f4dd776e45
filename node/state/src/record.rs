//! A value that is stored as one JSON file, so that it survives a restart of the daemon and a power failure (ADR 25).

use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("read {}; if it is damaged, delete it and reboot this machine", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("write {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
}

pub struct Record<T> {
    path: PathBuf,
    value: Mutex<T>,
    /// The file's content as last written, to skip writes that would change nothing.
    saved: tokio::sync::Mutex<Vec<u8>>,
}

impl<T: Serialize + DeserializeOwned + Default> Record<T> {
    /// Loads the value, or its default if there is no file. A damaged file is an error, because
    /// these files record which volumes and devices are in use. Starting with an empty value could
    /// detach a mounted volume, or assign a device twice.
    pub fn open(path: PathBuf) -> Result<Self, RecordError> {
        let value = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        let value = value.map_err(|source| RecordError::Read {
            path: path.clone(),
            source,
        })?;
        Ok(Self {
            saved: serde_json::to_vec(&value)?.into(),
            value: Mutex::new(value),
            path,
        })
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.value.lock()
    }

    /// Writes the value, if it has changed.
    pub async fn save(&self) -> Result<(), RecordError> {
        let mut saved = self.saved.lock().await;
        let bytes = serde_json::to_vec(&*self.lock())?;
        if *saved != bytes {
            let path = self.path.clone();
            let written =
                caravel_host::spawn_blocking(move || replace(&path, &bytes).map(|()| bytes)).await;
            *saved = written.map_err(|source| RecordError::Write {
                path: self.path.clone(),
                source,
            })?;
        }
        Ok(())
    }
}

pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    caravel_host::files::replace(path, bytes, 0o644)
}
