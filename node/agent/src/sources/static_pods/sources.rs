//! Reads the manifests again and again. One that cannot be read leaves its pods as they were.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{DesiredPods, for_node};
use crate::context::NodeContext;
use crate::spawn::blocking;
use crate::status::events::Kind;

const FILES_EVERY: Duration = Duration::from_secs(3);
const URL_EVERY: Duration = Duration::from_secs(20);
const URL_WITHIN: Duration = Duration::from_secs(10);
const MOST_BYTES: usize = 1 << 20;
const MOST_FILES: usize = 256;
const URL: &str = "--manifest-url";

type Content = Result<Vec<u8>, String>;

/// One file, or the URL.
#[derive(Default)]
struct Source {
    content: Option<Content>,
    /// Of the last content that was good.
    pods: Option<Vec<Arc<Pod>>>,
    warning: Option<Warning>,
}

/// Until the daemon ends.
pub(crate) async fn follow(
    context: Arc<NodeContext>,
    node: Node,
    wanted: watch::Sender<DesiredPods>,
) {
    let manifests = &context.config.manifests;
    // So that a person finds the place. Where it cannot be made there are no files either.
    let _ = tokio::fs::create_dir_all(&manifests.directory).await;
    let (mut sources, mut url_due) = (BTreeMap::<String, Source>::new(), Instant::now());
    let mut has_files = false;
    loop {
        let directory = manifests.directory.clone();
        let mut found = match blocking(move || files(&directory)).await {
            Ok(files) => {
                has_files = true;
                sources.retain(|name, _| name == URL || files.contains_key(name));
                files
            }
            Err(error) => [(
                manifests.directory.display().to_string(),
                Err(error.to_string()),
            )]
            .into(),
        };
        if let Some(url) = manifests.url.as_ref().filter(|_| Instant::now() >= url_due) {
            found.insert(URL.to_owned(), caravel_host::offload(fetch(url)).await);
            url_due = Instant::now() + URL_EVERY;
        }
        for (name, content) in found {
            let source = sources.entry(name.clone()).or_default();
            if source.content.as_ref() == Some(&content) {
                continue;
            }
            source.warning = None;
            match caravel_host::blocking(|| pods(&context, &name, &content)) {
                Ok(pods) => source.pods = Some(pods),
                Err(why) => {
                    tracing::warn!(manifest = name, why, "static pod not read");
                    source.warning = Some(Warning::problem(
                        format!(
                            "the static pod manifest {name} cannot be read, so its pods stay as they are: {why}"
                        ),
                        "correct or remove it",
                    ));
                    context.events.node(
                        &node,
                        Kind::Warning,
                        "InvalidStaticPod",
                        format!("{name}: {why}"),
                    );
                }
            }
            source.content = Some(content);
        }
        let now = all(&sources, has_files);
        wanted.send_if_modified(|known| std::mem::replace(known, now) != *known);
        tokio::select! {
            () = context.shutdown.cancelled() => return,
            () = sleep(FILES_EVERY) => {}
        }
    }
}

fn pods(context: &NodeContext, name: &str, content: &Content) -> Result<Vec<Arc<Pod>>, String> {
    let source = if name == URL { "http" } else { "file" };
    let pods = (context.config.manifests.decode)(content.as_ref().map_err(String::clone)?)?;
    let pods = pods
        .into_iter()
        .map(|pod| for_node(pod, &context.config.name, source));
    pods.map(|pod| pod.map(Arc::new)).collect()
}

/// Of two pods with one name, the first by its source's name counts.
fn all(sources: &BTreeMap<String, Source>, has_files: bool) -> DesiredPods {
    let mut names = BTreeSet::new();
    let pods = sources
        .values()
        .flat_map(|source| source.pods.iter().flatten());
    let pods = pods.filter(|pod| names.insert((&pod.metadata.namespace, &pod.metadata.name)));
    DesiredPods {
        pods: pods
            .filter_map(|pod| Some((pod.metadata.uid.clone()?, pod.clone())))
            .collect(),
        has_files,
        has_url: sources.get(URL).is_none_or(|url| url.pods.is_some()),
    }
}

/// By path. Editors' hidden files and copies are left out.
fn files(directory: &Path) -> io::Result<BTreeMap<String, Content>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut found = BTreeMap::new();
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || name.ends_with('~') || !path.is_file() {
            continue;
        }
        if found.len() == MOST_FILES {
            return Err(io::Error::other(format!("more than {MOST_FILES} files")));
        }
        let mut bytes = Vec::new();
        let read = std::fs::File::open(&path)
            .and_then(|file| file.take(MOST_BYTES as u64 + 1).read_to_end(&mut bytes));
        let content = read
            .map_err(|error| error.to_string())
            .and_then(|_| bounded(bytes));
        found.insert(path.display().to_string(), content);
    }
    Ok(found)
}

async fn fetch(url: &url::Url) -> Content {
    // The URL may hold a password, and the error goes into an event.
    let told = |error: reqwest::Error| format!("{:#}", anyhow::Error::new(error.without_url()));
    let client = caravel_http::client(&caravel_http::Tls::default())
        .map_err(|error| error.to_string())?
        .timeout(URL_WITHIN)
        .build()
        .map_err(told)?;
    let response = caravel_http::send(|| client.get(url.clone()))
        .await
        .map_err(told)?;
    let (mut response, mut bytes) = (response.error_for_status().map_err(told)?, Vec::new());
    while let Some(chunk) = response.chunk().await.map_err(told)? {
        bytes.extend_from_slice(&chunk);
        bytes = bounded(bytes)?;
    }
    Ok(bytes)
}

fn bounded(bytes: Vec<u8>) -> Content {
    match bytes.len() {
        0..=MOST_BYTES => Ok(bytes),
        _ => Err(format!("longer than {MOST_BYTES} bytes")),
    }
}
