//! A value that outlives the daemon and a power failure, as one JSON file (ADR 25).

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::spawn::blocking;

pub(crate) struct Record<T> {
    path: PathBuf,
    value: Mutex<T>,
    /// What the file has.
    saved: tokio::sync::Mutex<Vec<u8>>,
}

impl<T: Serialize + DeserializeOwned + Default> Record<T> {
    /// A damaged file is an error: without it, a volume in use could be detached and a device be given twice.
    pub fn open(path: PathBuf) -> anyhow::Result<Self> {
        let value = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        let value = value.with_context(|| {
            let path = path.display();
            format!("read {path}; if it is damaged, delete it and reboot this machine")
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
    pub async fn save(&self) -> Result<(), String> {
        let mut saved = self.saved.lock().await;
        let bytes = serde_json::to_vec(&*self.lock()).map_err(|it| it.to_string())?;
        if *saved != bytes {
            let path = self.path.clone();
            let written = blocking(move || replace(&path, &bytes).map(|()| bytes)).await;
            *saved = written.map_err(|it| format!("write {}: {it}", self.path.display()))?;
        }
        Ok(())
    }
}

pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}
