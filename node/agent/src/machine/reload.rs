//! Watches `registries.yaml` and the directories of image archives, so that changes take effect
//! without a restart.

use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use caravel_exporter::warnings::Warning;
use caravel_images::{ImageStore, Registries};
use caravel_node_state::events::Events;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

use super::gate::OpenOnDrop;

/// The polling interval for changes that inotify misses: a directory that appears later, or the
/// target of a symlink.
const PERIOD: Duration = Duration::from_secs(30);
/// The delay between an event and the reload, because editors save in several steps.
const DEBOUNCE: Duration = Duration::from_millis(300);

#[derive(Clone)]
pub(crate) struct ImageFiles {
    pub node: String,
    pub node_events: Events,
    pub images: ImageStore,
    /// The path of `registries.yaml`.
    pub registries_path: PathBuf,
    pub data_dir: PathBuf,
    pub archive_directories: Vec<PathBuf>,
    /// Becomes true once the archives that were present at start-up are imported. Only pods whose
    /// image is missing wait for that.
    pub imported: watch::Sender<bool>,
}

impl ImageFiles {
    pub async fn run(self) -> Infallible {
        // Set `imported` to true even if this task panics, so that no pod waits forever.
        let _gate = OpenOnDrop(self.imported.clone());
        caravel_host::offload(Box::pin(watch_files(self))).await
    }
}

/// Checks the files after each inotify event, and at least every `PERIOD`. An event only wakes the
/// loop. Changes are detected by comparing the files' sizes and modification times.
async fn watch_files(inputs: ImageFiles) -> Infallible {
    let ImageFiles {
        node,
        node_events,
        images,
        registries_path,
        data_dir,
        archive_directories,
        imported,
    } = inputs;
    // Without inotify, the loop only polls.
    let notifier = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
    let notifier = notifier.and_then(|descriptor| caravel_runtime::async_fd(descriptor).ok());
    let (mut loaded_version, mut listing_at_last_import) = (None, None);
    // A `Warning` is shown to the administrator until it is dropped.
    let mut registries_warning = None;
    // If `registries.yaml` names a missing file, such as a certificate, it is loaded again at every
    // check, to notice when that file appears.
    let mut should_retry_load = false;
    let mut archive_warnings = Vec::new();
    loop {
        // Step 1: add the watches. This is repeated, because a directory may have appeared.
        if let Some(notifier) = &notifier {
            let archives = archive_directories.iter().map(PathBuf::as_path);
            add_watches(notifier, archives.chain(registries_path.parent()));
        }
        // Step 2: load `registries.yaml` if it has changed.
        let current_version = Some(version(&registries_path));
        let has_changed = loaded_version != current_version;
        if has_changed || should_retry_load {
            if !has_changed {
                // This is a retry. The `Ok` arm below sets the flag again if the file is still
                // missing. After an `Err`, the retries stop, so the error is reported only once.
                should_retry_load = false;
            }
            loaded_version = current_version;
            drop(registries_warning.take());
            match Registries::load_and_keep(&registries_path, &data_dir) {
                Ok(registries) => {
                    registries_warning = missing_file_warning(&registries_path, &registries);
                    should_retry_load = registries_warning.is_some();
                    images.set_registries(registries);
                }
                Err(error) => {
                    let message = format!("{error}. The last valid registries stay in use.");
                    tracing::error!("{message}");
                    let remedy = format!("correct {}", registries_path.display());
                    registries_warning = Some(Warning::problem(&message, remedy));
                    node_events.warn_node(&node, "InvalidRegistries", message);
                }
            }
        }
        // Step 3: import the archives if any has changed. A change of the setting that shares
        // images between nodes counts too, because the import prepares the images for sharing.
        let current_listing = Some((listing(&archive_directories), images.is_sharing()));
        if listing_at_last_import != current_listing {
            listing_at_last_import = current_listing;
            let warnings = import(&images, &archive_directories).await;
            archive_warnings.clear();
            archive_warnings.extend(warnings);
            imported.send_replace(true);
        }
        let _ = tokio::time::timeout(PERIOD, next_event(notifier.as_ref())).await;
        tokio::time::sleep(DEBOUNCE).await;
    }
}

fn add_watches<'a>(notifier: &AsyncFd<OwnedFd>, directories: impl Iterator<Item = &'a Path>) {
    let flags = WatchFlags::CLOSE_WRITE | WatchFlags::MOVE | WatchFlags::DELETE;
    for directory in directories {
        let _ = inotify::add_watch(notifier.get_ref(), directory, flags);
    }
}

/// Returns a warning if `registries`, which was loaded from `path`, names a missing file.
fn missing_file_warning(path: &Path, registries: &Registries) -> Option<Warning> {
    let missing_files = registries.missing_files();
    let missing = missing_files.first()?;
    let message = format!(
        "{} names {}, which does not exist",
        path.display(),
        missing.display()
    );
    let remedy = "create the file, or correct its path: pulls from that registry fail";
    Some(Warning::problem(message, remedy))
}

/// Returns a warning for each archive that is not imported.
async fn import(images: &ImageStore, directories: &[PathBuf]) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for directory in directories {
        for result in images.import_directory(directory).await {
            match result {
                Ok(imported) => {
                    tracing::info!(images = ?imported.iter().flat_map(|image| &image.references).collect::<Vec<_>>(), "imported")
                }
                Err(error) => {
                    tracing::error!(%error, "archive not imported");
                    let remedy = "replace or delete the archive, or touch it to try again";
                    warnings.push(Warning::problem(error.to_string(), remedy));
                }
            }
        }
    }
    warnings
}

/// Waits for inotify events, and discards them. Never returns if inotify is unavailable.
async fn next_event(notifier: Option<&AsyncFd<OwnedFd>>) {
    if let Some(notifier) = notifier
        && let Ok(mut ready) = notifier.readable().await
    {
        ready.clear_ready();
        while rustix::io::read(notifier.get_ref(), &mut [0; 4096]).is_ok_and(|read| read > 0) {}
        return;
    }
    std::future::pending().await
}

/// A file's size and modification time, or `None` if they cannot be read.
type Version = Option<(u64, SystemTime)>;

fn version(file: &Path) -> Version {
    let metadata = file.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

/// The version of every file in the directories. Unreadable directories are skipped.
fn listing(directories: &[PathBuf]) -> Vec<(Version, PathBuf)> {
    let entries = directories.iter().flat_map(std::fs::read_dir).flatten();
    let paths = entries.flatten().map(|entry| entry.path());
    let mut all: Vec<_> = paths.map(|path| (version(&path), path)).collect();
    all.sort();
    all
}
