//! Pulls an image from a registry: one transfer per image however many ask, mirrors in order, every byte verified.
//!
//! An unreachable registry costs a short connect time-out and delays no other pull. Nothing is visible in the store
//! before the whole image is there. Reasons follow the kubelet's (pkg/kubelet/images/types.go).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use tokio::sync::OnceCell;

use crate::blobs::digest_of;
use crate::image::Image;
use crate::manifest::{Descriptor, Document};
use crate::reference::Reference;
use crate::registries::Endpoint;
use crate::repository::{Login, Repository};
use crate::store::{ImageStore, lock};
use crate::tasks;

const MANIFEST: Duration = Duration::from_secs(60);
/// Layers of one image in flight at once.
const PARALLEL: usize = 3;
const MAX_LAYER: u64 = 32 << 30;

/// A login for one registry (a host, with its port if it has one), as `imagePullSecrets` carry it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Credential {
    pub registry: String,
    pub username: String,
    pub password: String,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Credential({}@{})", self.username, self.registry)
    }
}

/// The kubelet's word for why a container waits for its image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    InvalidImageName,
    ErrImagePull,
    RegistryUnavailable,
}

impl Reason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InvalidImageName => "InvalidImageName",
            Self::ErrImagePull => "ErrImagePull",
            Self::RegistryUnavailable => "RegistryUnavailable",
        }
    }
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct PullError {
    pub reason: Reason,
    pub message: String,
}

/// One cell per pull that is under way; whoever asks for the same image with the same logins waits on it.
#[derive(Default)]
pub(crate) struct Flights(Mutex<BTreeMap<Flight, Arc<Outcome>>>);

type Flight = (String, Vec<Credential>);
type Outcome = OnceCell<Result<Image, PullError>>;

impl ImageStore {
    /// Pulls `reference`, also if it is already here (a tag may have moved; blobs that are here are not fetched again).
    pub async fn pull(
        &self,
        reference: &str,
        credentials: &[Credential],
    ) -> Result<Image, PullError> {
        let name = Reference::parse(reference).map_err(|error| PullError {
            reason: Reason::InvalidImageName,
            message: error.to_string(),
        })?;
        let mut logins: Vec<Credential> = credentials
            .iter()
            .filter(|c| serves(&c.registry, &name.registry))
            .cloned()
            .collect();
        logins.dedup();
        let flight = (name.to_string(), logins.clone());
        let cell = lock(&self.inner.flights.0)
            .entry(flight.clone())
            .or_default()
            .clone();
        let result = cell
            .get_or_init(|| self.pull_once(&name, &logins))
            .await
            .clone();
        let mut flights = lock(&self.inner.flights.0);
        if flights
            .get(&flight)
            .is_some_and(|current| Arc::ptr_eq(current, &cell))
        {
            flights.remove(&flight);
        }
        result
    }

    async fn pull_once(&self, name: &Reference, logins: &[Credential]) -> Result<Image, PullError> {
        let mut failures = Vec::new();
        let registries = crate::store::lock(&self.inner.registries).clone();
        for endpoint in registries.endpoints(&name.registry) {
            // Without a secret anonymously, or with the machine's own login; a secret is tried first.
            let mut auths: Vec<Option<Login>> = logins
                .iter()
                .map(|c| Some((c.username.clone(), c.password.clone())))
                .collect();
            auths.push(endpoint.login.clone());
            for auth in auths {
                match self.pull_from(&endpoint, name, auth).await {
                    Ok(image) => return Ok(image),
                    Err(failure) => {
                        tracing::debug!(image = %name, endpoint = endpoint.host, failure, "pull failed");
                        failures.push(format!("{}: {failure}", endpoint.host));
                    }
                }
            }
        }
        failures.dedup();
        let message = format!(
            "failed to pull and unpack image \"{name}\": {}",
            failures.join("; ")
        );
        Err(PullError {
            reason: Reason::ErrImagePull,
            message,
        })
    }

    async fn pull_from(
        &self,
        endpoint: &Endpoint,
        name: &Reference,
        login: Option<Login>,
    ) -> Result<Image, String> {
        let repository = Repository::new(endpoint, name, login)?;
        let fetch = async |reference: String| -> Result<(String, Document), String> {
            let pulled = tokio::time::timeout(MANIFEST, repository.manifest(&reference)).await;
            let bytes = pulled.map_err(|_| "the registry did not answer in time".to_owned())??;
            let digest = digest_of(&bytes);
            if reference.contains(':') && reference != digest {
                return Err(format!(
                    "manifest has the digest {digest}, not {reference} as asked: refused"
                ));
            }
            let document = serde_json::from_slice(&bytes)
                .map_err(|e| format!("its manifest cannot be read: {e}"))?;
            let blobs = self.inner.blobs.clone();
            tasks::blocking(move || blobs.put(&bytes))
                .await
                .map_err(|e| e.to_string())?;
            Ok((digest, document))
        };

        let store = self.clone();
        let _using = tasks::blocking(move || store.inner.using())
            .await
            .map_err(|e| e.to_string())?;
        let reference = name
            .digest
            .as_deref()
            .or(name.tag.as_deref())
            .unwrap_or("latest");
        let (asked, mut document) = fetch(reference.to_owned()).await?;
        let mut manifest = asked.clone();
        if document.config.is_none() {
            let inner = document
                .for_this_machine()
                .ok_or("no match for platform in manifest: not found")?
                .digest
                .clone();
            (manifest, document) = fetch(inner).await?;
        }
        let config = document.config.clone().ok_or("it is not an image")?;
        let fetches = document
            .layers
            .iter()
            .chain([&config])
            .map(|blob| self.fetch(&repository, blob));
        futures::stream::iter(fetches.collect::<Vec<_>>())
            .buffer_unordered(PARALLEL)
            .try_collect::<Vec<()>>()
            .await?;

        let mut references = vec![name.at(&asked)];
        if name.digest.is_none() {
            references.insert(0, name.to_string());
        }
        let store = self.clone();
        tasks::blocking(move || store.inner.add(&manifest, &references))
            .await
            .map_err(|e| e.to_string())
    }

    async fn fetch(&self, repository: &Repository, blob: &Descriptor) -> Result<(), String> {
        if self.inner.blobs.contains(&blob.digest) {
            return Ok(());
        }
        if blob.size > MAX_LAYER {
            return Err(format!("layer {} is too large", blob.digest));
        }
        self.inner
            .blobs
            .path(&blob.digest)
            .map_err(|e| e.to_string())?;
        let mut writer = self
            .inner
            .blobs
            .writer(blob.size)
            .map_err(|e| e.to_string())?;
        repository
            .blob(&blob.digest, &mut writer)
            .await
            .map_err(|e| format!("layer {}: {e}", blob.digest))?;
        let expected = blob.digest.clone();
        tasks::blocking(move || writer.finish(Some(&expected)))
            .await
            .map(drop)
            .map_err(|e| e.to_string())
    }
}

/// Whether a secret for `host` is meant for `registry`; docker's files name Docker Hub by an old URL.
fn serves(host: &str, registry: &str) -> bool {
    let host = host
        .trim_start_matches("https://")
        .trim_start_matches("http://");
    let host = host.split('/').next().unwrap_or(host);
    let host = if matches!(host, "index.docker.io" | "registry-1.docker.io") {
        "docker.io"
    } else {
        host
    };
    host == registry
        || host.strip_prefix("*.").is_some_and(|suffix| {
            registry
                .split_once('.')
                .is_some_and(|(_, rest)| rest == suffix)
        })
}

#[cfg(test)]
mod tests;
