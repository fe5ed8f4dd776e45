//! Reads a backup repository for `caravel volume recover`, directly from this machine. The backup
//! repository is a directory or an S3 bucket. Each folder `NAMESPACE/CLAIM` in it holds restic's
//! data for one PersistentVolumeClaim. Nothing is locked or written there.

use super::password::Password;
use crate::cli::RecoverArgs;
use crate::commands::progress::Progress;
use anyhow::{Context as _, Result, ensure};
use caravel_api::ObjectName;
use caravel_api::names::{dns_label, dns_subdomain};
use caravel_api::storage::LOCAL_PATH;
use caravel_backup::job::{Backup, S3_VARIABLES};
use caravel_backup::{Policy, REPOSITORY, SECRET};
use caravel_controllers::storage::binding::annotate;
use caravel_diagnostics::plain::plain;
use caravel_node_backup::snapshot::{self, Snapshot};
use caravel_server::backups::s3::{Lookup, Remote, S3Config};
use caravel_server::claim_repository;
use futures::StreamExt as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::storage::v1::StorageClass;
use std::collections::BTreeMap;
use std::fs::read_dir;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

/// The name of the Secret with the repository's credentials, unless the StorageClass names another.
const SECRET_NAME: &str = "volume-backups";
/// The deadline for listing a folder, and for each run of restic.
const TIMEOUT: Duration = Duration::from_secs(120);
const CONCURRENT_READS: usize = 4;
const MAX_CLAIMS: usize = 100_000;

/// A repository, with the settings that a cluster needs to use it.
pub(super) struct BackupRepository {
    pub policy: Policy,
    pub secret: Secret,
    bucket: Option<Remote>,
    ca_file: Option<PathBuf>,
    /// The untrimmed content of the password file, if trimming changed it.
    untrimmed_password: Option<String>,
}

pub(super) struct StoredClaim {
    pub name: ObjectName,
    /// The claim's backups, newest first.
    pub backups: Result<Vec<Backup>>,
}

impl BackupRepository {
    pub fn open(args: &RecoverArgs) -> Result<Self> {
        let policy = parse_policy(args)?;
        let ca_file = args.s3_endpoint_ca.clone();
        let mut data = BTreeMap::new();
        if let Some(file) = &ca_file {
            let pem = caravel_yaml::read_file(file);
            data.insert(
                "ca.crt",
                pem.with_context(|| format!("read {}", file.display()))?,
            );
        }
        let mut bucket = None;
        if let Some(url) = policy.repository.strip_prefix("s3:") {
            data.extend(
                S3_VARIABLES
                    .into_iter()
                    .filter_map(|name| Some((name, non_empty_env(name)?))),
            );
            let [id, key, ..] = S3_VARIABLES;
            ensure!(
                data.contains_key(id) && data.contains_key(key),
                "set {id} and {key} to read a repository in S3"
            );
            bucket = Some(Remote::open(&s3_config(url, ca_file.clone())?)?);
        }
        let password = Password::read(args.password_file.as_deref())?;
        data.insert("password", password.text);
        let data = data
            .into_iter()
            .map(|(key, value)| (key.to_owned(), ByteString(value.into_bytes())));
        let secret = Secret {
            data: Some(data.collect()),
            ..Secret::default()
        };
        Ok(Self {
            policy,
            secret,
            bucket,
            ca_file,
            untrimmed_password: password.untrimmed,
        })
    }

    /// Tries the trimmed password on the claim's backups, and switches to the password file's
    /// untrimmed content if only that opens them. The lost cluster's Secret may have been created
    /// from the file, including the file's white space.
    pub async fn choose_password(&mut self, claim: &ObjectName) {
        let Some(untrimmed) = self.untrimmed_password.take() else {
            return;
        };
        if Box::pin(self.backups(claim)).await.is_ok() {
            return;
        }
        let original = self.secret.clone();
        let data = self.secret.data.get_or_insert_default();
        data.insert("password".to_owned(), ByteString(untrimmed.into_bytes()));
        if Box::pin(self.backups(claim)).await.is_err() {
            self.secret = original;
        }
    }

    /// The folders `NAMESPACE/CLAIM`, in order. Folders whose names are not valid in Kubernetes are
    /// left out.
    pub async fn claims(&self) -> Result<Vec<ObjectName>> {
        let mut claims = Vec::new();
        let mut namespaces = self.folders("").await?;
        // `dns_label` and `dns_subdomain` return a name's errors, so an empty list means valid.
        namespaces.retain(|namespace| dns_label(namespace).is_empty());
        for namespace in namespaces {
            let mut names = self.folders(&format!("{namespace}/")).await?;
            names.retain(|name| dns_subdomain(name).is_empty());
            claims.extend(
                names
                    .into_iter()
                    .map(|name| ObjectName::new(namespace.as_str(), name)),
            );
            ensure!(
                claims.len() <= MAX_CLAIMS,
                "the repository has too many folders"
            );
        }
        ensure!(
            !claims.is_empty(),
            "{} holds no claims: give the value of the lost cluster's annotation {REPOSITORY}",
            self.policy.repository
        );
        claims.sort();
        claims.dedup();
        Ok(claims)
    }

    /// Lists the folders below `path`, which is empty or ends with a slash.
    async fn folders(&self, path: &str) -> Result<Vec<String>> {
        if let Some(bucket) = &self.bucket {
            let listing = timeout(TIMEOUT, Box::pin(bucket.folders(path))).await;
            return listing.with_context(|| format!("list {}/{path}", self.policy.repository))?;
        }
        let directory = Path::new(&self.policy.repository).join(path);
        let operation = format!("list {}", directory.display());
        let listing = caravel_host::spawn_blocking(move || subdirectories(&directory));
        let finished = timeout(TIMEOUT, listing).await.context(operation.clone())?;
        finished.context(operation)
    }

    pub async fn read(&self, claims: Vec<ObjectName>) -> Vec<StoredClaim> {
        let total = claims.len();
        let reads = futures::stream::iter(claims).map(|name| async move {
            let backups = Box::pin(self.backups(&name)).await;
            StoredClaim { name, backups }
        });
        let mut reads = reads.buffered(CONCURRENT_READS);
        let mut progress = Progress::begin();
        let mut stored = Vec::new();
        while let Some(claim) = reads.next().await {
            stored.push(claim);
            progress
                .update(|| format!("reading the repository: {} of {total} claims", stored.len()));
        }
        stored
    }

    async fn backups(&self, claim: &ObjectName) -> Result<Vec<Backup>> {
        let repository = claim_repository(&self.policy, &self.secret, claim)?;
        // Variables such as RESTIC_PASSWORD_FILE would take precedence over those that are set here.
        let inherited = std::env::vars_os()
            .filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"RESTIC_"));
        let mut restic = Command::new("restic");
        restic
            .args(["snapshots", "--json", "--no-lock", "--no-cache"])
            .env_clear()
            .envs(inherited)
            .env(
                "RESTIC_REPOSITORY",
                format!("{}/{}", repository.base, repository.claim),
            )
            .env("RESTIC_PASSWORD", &repository.password)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        if let Some(file) = &self.ca_file {
            restic.arg("--cacert").arg(file);
        }
        let output = timeout(TIMEOUT, restic.output()).await;
        let output = output.context("wait for restic")?;
        let output = output.context("run restic, which must be installed on this machine too")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let errors = format!("{:.600}", stderr.trim().replace('\n', "; "));
        ensure!(output.status.success(), "restic failed: {errors}");
        if !errors.is_empty() {
            // restic skips a snapshot that it cannot load, and the skipped snapshot may be the
            // newest. `plain` escapes control characters.
            eprintln!("{claim}: restic warns: {}", plain(&errors));
        }
        parse_backups(&output.stdout)
    }
}

/// A cluster reads its backup policy from a StorageClass's annotations. This builds such a class,
/// to parse the repository in the same way.
fn parse_policy(args: &RecoverArgs) -> Result<Policy> {
    let mut class = StorageClass {
        provisioner: LOCAL_PATH.to_owned(),
        ..StorageClass::default()
    };
    annotate(&mut class.metadata, REPOSITORY, &args.repository);
    annotate(&mut class.metadata, SECRET, SECRET_NAME);
    let policy = Policy::of(&class).ok().flatten();
    policy.context("the repository must be an absolute path or s3:https://HOST/BUCKET/FOLDER")
}

/// Returns the backups, newest first, from the first line of restic's output that is a JSON list of
/// snapshots.
fn parse_backups(stdout: &[u8]) -> Result<Vec<Backup>> {
    let mut lines = stdout.split(|byte| *byte == b'\n');
    let snapshots = lines
        .find_map(snapshot::parse)
        .context("restic's output is not that of version 0.14 or later")?;
    Ok(snapshots.iter().filter_map(Snapshot::backup).collect())
}

fn subdirectories(directory: &Path) -> std::io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in read_dir(directory)? {
        let entry = entry?;
        if entry.path().is_dir() {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// `url` is `https://HOST/BUCKET/FOLDER`, where the folder is optional.
fn s3_config(url: &str, ca_file: Option<PathBuf>) -> Result<S3Config> {
    let mut segments = url.split('/').filter(|segment| !segment.is_empty());
    let [scheme, host, bucket] = std::array::from_fn(|_| segments.next().unwrap_or_default());
    let endpoint = url::Url::parse(&format!("{scheme}//{host}"));
    Ok(S3Config {
        endpoint: endpoint.context("parse the repository's URL")?,
        bucket: bucket.to_owned(),
        folder: Vec::from_iter(segments).join("/"),
        region: non_empty_env("AWS_DEFAULT_REGION").unwrap_or_else(|| "us-east-1".to_owned()),
        lookup: Lookup::Auto,
        ca_file,
        skip_verify: false,
        credentials_file: None,
        retention: 0,
        // This is the timeout of one request. It is longer than `TIMEOUT`, so that the timeout of
        // the whole listing expires first.
        timeout: TIMEOUT * 2,
    })
}

fn non_empty_env(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_url_has_an_endpoint_a_bucket_and_a_folder() {
        for (url, endpoint, folder) in [
            ("https://s3.example/b", "https://s3.example/", ""),
            (
                "http://[::1]:9000/b//one/two",
                "http://[::1]:9000/",
                "one/two",
            ),
        ] {
            let config = super::s3_config(url, None).unwrap();
            assert_eq!(config.endpoint.as_str(), endpoint);
            assert_eq!(config.bucket, "b");
            assert_eq!(config.folder, folder);
        }
    }
}
