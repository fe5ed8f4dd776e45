//! Backups in an S3-compatible store: upload, list, download and retention. See docs/operate/backups.md.
//!
//! An upload is a single PUT with a `Content-Length`, so the store keeps all of it or nothing.

mod client;
mod config;
mod credentials;
mod name;

pub use config::{Lookup, S3Config};
pub use name::Name;

use anyhow::{Context as _, Result, ensure};
use client::Client;
use std::path::Path;
use tempfile::NamedTempFile;

/// A backup in the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub name: Name,
    pub bytes: u64,
}

/// The configured folder of the bucket.
pub struct Remote {
    client: Client,
    config: S3Config,
}

impl Remote {
    /// Reads the credentials and the CA, and sends nothing yet.
    ///
    /// # Errors
    /// The credentials or the CA are missing or invalid.
    pub fn open(config: &S3Config) -> Result<Self> {
        Ok(Self {
            client: Client::new(config)?,
            config: config.clone(),
        })
    }

    /// The backups of all clusters, oldest first. Other objects are left out.
    ///
    /// # Errors
    /// The store is unreachable, or refuses the request.
    pub async fn list(&self) -> Result<Vec<Stored>> {
        let prefix = self.config.key("");
        let objects = self.client.list(&prefix).await;
        let objects = objects.with_context(|| self.error_context("list", ""))?;
        let stored = objects.into_iter().filter_map(|(key, bytes)| {
            let name = Name::parse(key.strip_prefix(&prefix)?)?;
            Some(Stored { name, bytes })
        });
        let mut stored: Vec<Stored> = stored.collect();
        stored.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(stored)
    }

    /// The names of the folders directly below `path`, which is empty or ends with a slash.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    pub async fn folders(&self, path: &str) -> Result<Vec<String>> {
        let prefix = self.config.key(path);
        let entries = self.client.list(&prefix).await;
        let entries = entries.with_context(|| self.error_context("list", path))?;
        let names = entries
            .iter()
            .filter_map(|(key, _)| key.strip_prefix(&prefix)?.strip_suffix('/'));
        Ok(names.map(str::to_owned).collect())
    }

    /// Uploads a file, and checks that the store has all of it.
    ///
    /// # Errors
    /// Fails as [`list`](Self::list) does, or if the file is unreadable.
    pub async fn upload(&self, name: &Name, file: &Path) -> Result<()> {
        let name = name.to_string();
        let key = self.config.key(&name);
        let upload = async {
            let sent = self.client.put(&key, file).await?;
            let kept = self.client.size(&key).await?;
            if kept != sent {
                // Delete the truncated object, so that nobody takes it for a backup.
                let _ = self.client.delete(&key).await;
            }
            ensure!(kept == sent, "the store kept {kept} of {sent} bytes");
            Ok(())
        };
        upload
            .await
            .with_context(|| self.error_context("upload", &name))
    }

    /// Downloads an object, given by its name or its `s3://` URL, to a temporary file.
    ///
    /// # Errors
    /// Fails as [`list`](Self::list) does, if there is no such object, or if the disk is full.
    pub async fn download(&self, name: &str) -> Result<NamedTempFile> {
        let folder = self.config.url("");
        let name = name.strip_prefix(&folder).unwrap_or(name);
        ensure!(
            config::is_safe_path(name),
            "{name:?} is not the name of a snapshot in {folder}: see `caravel snapshot list --s3`"
        );
        let file = temporary_file(name)?;
        let done = self.client.get(&self.config.key(name), file.path()).await;
        done.with_context(|| self.error_context("download", name))?;
        Ok(file)
    }

    /// Deletes the oldest scheduled backups of `newest`'s cluster and server, beyond the number
    /// that is configured to be kept.
    pub(super) async fn expire(&self, newest: &Name) -> Result<()> {
        let names = self.list().await?.into_iter().map(|stored| stored.name);
        for name in name::expired(names.collect(), newest, self.config.retention) {
            let name = name.to_string();
            let deleted = self.client.delete(&self.config.key(&name)).await;
            deleted.with_context(|| self.error_context("delete", &name))?;
        }
        Ok(())
    }

    fn error_context(&self, verb: &str, name: &str) -> String {
        let endpoint = self.config.endpoint.origin().ascii_serialization();
        format!("cannot {verb} {} at {endpoint}", self.config.url(name))
    }
}

/// Creates a temporary file whose name ends with `name`, because error messages show the file's
/// name. `name` must be ASCII. Only its end is used, because a long server name could make the file
/// name too long.
fn temporary_file(name: &str) -> Result<NamedTempFile> {
    const MAX_END_BYTES: usize = 200;
    let end = &name[name.len().saturating_sub(MAX_END_BYTES)..];
    let file = NamedTempFile::with_suffix(format!("-{}", end.replace('/', "-")));
    file.context("create a temporary file; TMPDIR sets its directory")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_temporary_file_can_be_created_for_the_longest_server_name() {
        let name = format!("scheduled-1-{}-2-3.snapshot", "s".repeat(253));
        let file = super::temporary_file(&name).unwrap();
        assert!(file.path().to_string_lossy().ends_with("s-2-3.snapshot"));
    }
}
