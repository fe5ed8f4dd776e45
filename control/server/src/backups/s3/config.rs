//! The settings of the S3 bucket for backups. They contain no secrets.

use anyhow::{Context as _, Result, ensure};
use std::path::PathBuf;
use std::time::Duration;
use url::Url;

/// How a request names the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// `Dns` for Amazon, `Path` elsewhere.
    Auto,
    /// In the host name (virtual-hosted style).
    Dns,
    /// In the URL's path.
    Path,
}

#[derive(Clone, Debug)]
pub struct S3Config {
    pub endpoint: Url,
    pub bucket: String,
    /// The folder in the bucket, without a slash at either end. It is empty for the bucket's root.
    pub folder: String,
    pub region: String,
    pub lookup: Lookup,
    /// A file with the CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    pub skip_verify: bool,
    /// The file with the credentials. If it is `None`, they come from the environment.
    pub credentials_file: Option<PathBuf>,
    /// Scheduled backups to keep for each server; 0 keeps all.
    pub retention: usize,
    /// The timeout of each request, including its transfer.
    pub timeout: Duration,
}

impl S3Config {
    /// # Errors
    /// Names the flag whose value cannot work.
    pub fn check(&self) -> Result<()> {
        let url = &self.endpoint;
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "--s3-endpoint must not contain credentials: use --s3-credentials-file"
        );
        ensure!(
            matches!(url.scheme(), "http" | "https") && url.path() == "/" && url.query().is_none(),
            "--s3-endpoint must be https://HOST[:PORT] or http://HOST[:PORT], without a path"
        );
        for (flag, value) in [("bucket", &self.bucket), ("region", &self.region)] {
            ensure!(
                is_safe_path(value) && !value.contains('/'),
                "--s3-{flag} must be a name of letters, digits, '.', '_' and '-', not {value:?}"
            );
        }
        ensure!(
            self.folder.is_empty() || is_safe_path(&self.folder),
            "--s3-folder must be names of letters, digits, '.', '_' and '-', separated by '/', not {:?}",
            self.folder
        );
        ensure!(
            (1..=86_400).contains(&self.timeout.as_secs()),
            "--s3-timeout must be between 1s and 24h"
        );
        self.bucket_url().map(drop)
    }

    /// The `s3://` URL of an object in the folder.
    #[must_use]
    pub fn url(&self, name: &str) -> String {
        format!("s3://{}/{}", self.bucket, self.key(name))
    }

    pub(super) fn key(&self, name: &str) -> String {
        match self.folder.as_str() {
            "" => name.to_owned(),
            folder => format!("{folder}/{name}"),
        }
    }

    /// The bucket's base URL, which ends with a slash.
    pub(super) fn bucket_url(&self) -> Result<Url> {
        let host = self.endpoint.host_str().unwrap_or_default();
        let is_in_host = match self.lookup {
            Lookup::Dns => true,
            // Amazon's wildcard certificate does not cover a bucket with a dot.
            Lookup::Auto => host.ends_with(".amazonaws.com") && !self.bucket.contains('.'),
            Lookup::Path => false,
        };
        if !is_in_host {
            return Ok(self.endpoint.join(&format!("{}/", self.bucket))?);
        }
        let mut url = self.endpoint.clone();
        url.set_host(Some(&format!("{}.{host}", self.bucket)))
            .ok()
            .context("--s3-bucket-lookup-type=dns needs a host name in --s3-endpoint")?;
        Ok(url)
    }
}

/// Whether `path` needs no escaping or normalization, so that it means the same in a URL, in a
/// request's signature, and to every S3 implementation.
pub(super) fn is_safe_path(path: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.chars().all(is_safe);
    path.len() <= 512 && path.split('/').all(is_name)
}

pub(super) fn is_safe(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-".contains(character)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_of_a_bucket() {
        // `expected` is a part of the URL, or of the error message.
        for (endpoint, bucket, lookup, expected) in [
            (
                "http://127.0.0.1:9",
                "b",
                Lookup::Auto,
                "http://127.0.0.1:9/b/",
            ),
            (
                "https://s3.example",
                "b",
                Lookup::Dns,
                "https://b.s3.example/",
            ),
            (
                "https://s3.amazonaws.com",
                "b",
                Lookup::Auto,
                "https://b.s3.amazonaws.com/",
            ),
            (
                "https://s3.amazonaws.com",
                "a.b",
                Lookup::Auto,
                "https://s3.amazonaws.com/a.b/",
            ),
            ("https://s3.example", "B", Lookup::Dns, "//b.s3.example/"),
            ("http://127.0.0.1:9", "b", Lookup::Dns, "needs a host name"),
            ("https://s3.example/b", "b", Lookup::Auto, "without a path"),
            (
                "https://id:secret@s3.example",
                "b",
                Lookup::Auto,
                "must not contain credentials",
            ),
            (
                "https://s3.example",
                "s3://b",
                Lookup::Auto,
                "--s3-bucket must be",
            ),
        ] {
            let config = S3Config {
                endpoint: endpoint.parse().unwrap(),
                bucket: bucket.into(),
                folder: "a/b".into(),
                region: "us-east-1".into(),
                lookup,
                ca_file: None,
                skip_verify: false,
                credentials_file: None,
                retention: 1,
                timeout: Duration::from_secs(1),
            };
            let url = config.check().and_then(|()| config.bucket_url());
            let text = url.map_or_else(|error| error.to_string(), String::from);
            assert!(text.contains(expected), "{endpoint}: {text}");
        }
    }
}
