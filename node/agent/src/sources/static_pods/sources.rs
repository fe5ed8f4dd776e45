//! Polls the manifests of static pods. If a manifest cannot be read, its pods stay as they were.
//!
//! Every 3 s, [`ManifestReader::run`] reads the files in the manifest directory, and every 20 s it
//! also fetches the manifest URL. Each file, and the URL, is a *source*. The pods of all sources
//! are merged into the `DesiredPods` that the node runs.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use caravel_host::{blocking, spawn_blocking};
use caravel_node_state::events::Events;
use caravel_supervisor::BoxError;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::{DesiredPods, InvalidPod, for_node};
use crate::config::{Manifests, NodeConfig};

const FILES_EVERY: Duration = Duration::from_secs(3);
const URL_EVERY: Duration = Duration::from_secs(20);
const URL_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_BYTES: usize = 1 << 20;
const MAX_FILES: usize = 256;
/// The key of the manifest URL in the map of sources. A file's key is its path.
const URL: &str = "--manifest-url";

#[derive(Debug, thiserror::Error)]
enum ManifestError {
    #[error(transparent)]
    File(#[from] io::Error),
    #[error(transparent)]
    Client(BoxError),
    #[error("{0:#}")]
    Request(#[source] anyhow::Error),
    #[error("longer than {MAX_BYTES} bytes")]
    TooLong,
    /// Holds the error with which the API would refuse the manifest.
    #[error(transparent)]
    Refused(anyhow::Error),
    #[error(transparent)]
    Pod(#[from] InvalidPod),
}

impl From<reqwest::Error> for ManifestError {
    /// Removes the URL from the error, because it may contain a password and the error goes into an
    /// Event.
    fn from(error: reqwest::Error) -> Self {
        Self::Request(error.without_url().into())
    }
}

type Content = Result<Vec<u8>, ManifestError>;

/// The state of one source of manifests, which is a file or the URL.
#[derive(Default)]
struct Source {
    /// The last content, or the text of the last read error. It is kept so that unchanged content
    /// is not decoded or reported again.
    seen: Option<Vec<u8>>,
    /// The pods of the last valid content.
    pods: Option<Vec<Arc<Pod>>>,
    /// Administrators see this warning until it is dropped.
    warning: Option<Warning>,
}

#[derive(Clone)]
pub(crate) struct ManifestReader {
    node: String,
    manifests: Manifests,
    events: Events,
    desired: watch::Sender<DesiredPods>,
    /// The sources by name. They survive a restart of this task, so that the pods of a manifest
    /// that has become unreadable keep running.
    sources: Arc<Mutex<BTreeMap<String, Source>>>,
}

impl ManifestReader {
    pub fn new(config: &NodeConfig, events: Events, desired: watch::Sender<DesiredPods>) -> Self {
        Self {
            node: config.name.clone(),
            manifests: config.manifests.clone(),
            events,
            desired,
            sources: Arc::default(),
        }
    }

    pub async fn run(self) -> Infallible {
        let Manifests { directory, url, .. } = &self.manifests;
        // Creating the directory shows users where manifests belong. An error is ignored, since
        // there are then no manifests to read.
        let _ = blocking(|| std::fs::create_dir_all(directory));
        let mut sources = self.sources.lock().await;
        let mut url_due = Instant::now();
        let mut is_directory_read = false;
        loop {
            // The supervisor reports a stall if this guard is held for too long.
            let stall_guard = caravel_supervisor::busy();
            let owned_directory = directory.clone();
            let mut contents = match spawn_blocking(move || read_files(&owned_directory)).await {
                Ok(files) => {
                    is_directory_read = true;
                    // Forget the files that were deleted, which removes their pods.
                    sources.retain(|name, _| name == URL || files.contains_key(name));
                    files
                }
                // The directory could not be created, and no manifest was ever seen in it.
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        && sources.keys().all(|name| name == URL) =>
                {
                    BTreeMap::new()
                }
                // Keep the known files, and report the directory as a source that has failed.
                Err(error) => {
                    let name = directory.display().to_string();
                    BTreeMap::from([(name, Err(error.into()))])
                }
            };
            if let Some(url) = url
                && Instant::now() >= url_due
            {
                contents.insert(URL.to_owned(), caravel_host::offload(fetch(url)).await);
                url_due = Instant::now() + URL_EVERY;
            }
            for (name, content) in contents {
                let source = sources.entry(name.clone()).or_default();
                self.update(source, &name, content);
            }
            let desired = merge(&sources, is_directory_read);
            self.desired.send_if_modified(|published| {
                let has_changed = *published != desired;
                *published = desired;
                has_changed
            });
            drop(stall_guard);
            sleep(FILES_EVERY).await;
        }
    }

    /// Decodes a source's content if it has changed. An error raises a warning, and leaves the
    /// source's pods as they are.
    fn update(&self, source: &mut Source, name: &str, content: Content) {
        let seen = Some(match &content {
            Ok(bytes) => bytes.clone(),
            Err(error) => error.to_string().into_bytes(),
        });
        if source.seen == seen {
            return;
        }
        source.seen = seen;
        source.warning = None;
        match blocking(|| self.decode(name, &content?)) {
            Ok(pods) => source.pods = Some(pods),
            Err(error) => {
                tracing::warn!(
                    manifest = name,
                    why = error.to_string(),
                    "static pod not read"
                );
                let message = format!(
                    "the static pod manifest {name} cannot be read, so its pods stay as they are: {error}"
                );
                source.warning = Some(Warning::problem(message, "correct or remove it"));
                self.events
                    .warn_node(&self.node, "InvalidStaticPod", format!("{name}: {error}"));
            }
        }
    }

    fn decode(&self, name: &str, content: &[u8]) -> Result<Vec<Arc<Pod>>, ManifestError> {
        let source_kind = if name == URL { "http" } else { "file" };
        let pods = (self.manifests.decode)(content).map_err(ManifestError::Refused)?;
        pods.into_iter()
            .map(|pod| Ok(Arc::new(for_node(pod, &self.node, source_kind)?)))
            .collect()
    }
}

/// Collects the pods of all sources. If two pods have the same name, the one whose source sorts
/// first wins.
///
/// The result also says whether the directory and the URL have been read yet. Until then, a pod
/// that is missing from the result must not be treated as removed. A file that has been invalid
/// since the daemon started counts as not read, because any running pod may have come from it.
fn merge(sources: &BTreeMap<String, Source>, is_directory_read: bool) -> DesiredPods {
    let mut names = BTreeSet::new();
    let pods = sources
        .values()
        .flat_map(|source| source.pods.iter().flatten());
    let mut by_uid = BTreeMap::new();
    for pod in pods {
        let is_new_name = names.insert((&pod.metadata.namespace, &pod.metadata.name));
        if is_new_name && let Some(uid) = &pod.metadata.uid {
            by_uid.insert(uid.clone(), pod.clone());
        }
    }
    DesiredPods {
        pods: by_uid,
        is_directory_read: is_directory_read
            && (sources.iter()).all(|(name, source)| name == URL || source.pods.is_some()),
        is_url_read: sources.get(URL).is_none_or(|url| url.pods.is_some()),
    }
}

/// Reads the manifest files, by path. Hidden files and editors' backups are skipped.
fn read_files(directory: &Path) -> io::Result<BTreeMap<String, Content>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // A file that cannot be examined, such as a dangling link, fails below and keeps its pods.
        let is_other_kind = path.metadata().is_ok_and(|metadata| !metadata.is_file());
        if name.starts_with('.') || name.ends_with('~') || is_other_kind {
            continue;
        }
        if found.len() == MAX_FILES {
            return Err(io::Error::other(format!("more than {MAX_FILES} files")));
        }
        let mut bytes = Vec::new();
        let read = std::fs::File::open(&path)
            .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes));
        let content = read
            .map_err(ManifestError::File)
            .and_then(|_| check_size(bytes));
        found.insert(path.display().to_string(), content);
    }
    Ok(found)
}

async fn fetch(url: &url::Url) -> Content {
    let client = caravel_http::client(&caravel_http::Tls::default())
        .map_err(|error| ManifestError::Client(error.into()))?
        .timeout(URL_TIMEOUT)
        .build()?;
    let response = caravel_http::send(|| client.get(url.clone())).await?;
    let (mut response, mut bytes) = (response.error_for_status()?, Vec::new());
    while let Some(chunk) = response.chunk().await? {
        bytes.extend_from_slice(&chunk);
        bytes = check_size(bytes)?;
    }
    Ok(bytes)
}

fn check_size(bytes: Vec<u8>) -> Content {
    match bytes.len() {
        0..=MAX_BYTES => Ok(bytes),
        _ => Err(ManifestError::TooLong),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_directory_or_a_dangling_link_is_an_error_and_not_a_deletion() {
        let top = tempfile::tempdir().unwrap();
        assert!(read_files(&top.path().join("absent")).is_err());
        std::os::unix::fs::symlink("absent", top.path().join("web.yaml")).unwrap();
        let files = read_files(top.path()).unwrap();
        assert!(matches!(Vec::from_iter(files.values())[..], [Err(_)]));
    }

    #[test]
    fn no_pod_counts_as_removed_while_a_file_has_never_been_valid() {
        for (pods, expected) in [(None, false), (Some(Vec::new()), true)] {
            let source = Source {
                pods,
                ..Source::default()
            };
            let desired = merge(&[("web.yaml".to_owned(), source)].into(), true);
            assert_eq!(desired.is_removed("f1"), expected);
        }
    }
}
