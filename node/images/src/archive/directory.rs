//! Remembers which image archives were imported from the directories that the node watches, so that
//! an unchanged archive is not imported again. The record is `imported.json` in the image store's
//! `root`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const IMPORTED_FILE: &str = "imported.json";
/// The version of the import logic. Increment it when an import starts to record more data. Every
/// archive is then imported again.
const IMPORT_VERSION: u32 = 2;
/// Marks an import that was made with *sharing* on, the setting that prepares images for being sent
/// to other nodes.
const SHARED_SUFFIX: &str = " shared";

#[derive(Serialize, Deserialize)]
struct Imported {
    /// The archive's fingerprint at its last import. [`Archive::mark`] has the format.
    mark: String,
    /// The IDs of the archive's images.
    images: Vec<String>,
}

impl Imported {
    /// Whether an archive that now has this `mark` needs no new import.
    fn is_current(&self, mark: &str) -> bool {
        // Turning sharing off changes the mark too, but needs no new import.
        let only_stopped_sharing = self.mark.strip_suffix(SHARED_SUFFIX) == Some(mark);
        self.mark == mark || only_stopped_sharing
    }
}

/// An archive that must be imported.
pub(super) struct Archive {
    pub path: PathBuf,
    /// A fingerprint of the file and of the way in which it is imported. The format is
    /// `LENGTH MTIME IMPORT_VERSION`, followed by [`SHARED_SUFFIX`] if sharing is on.
    mark: String,
    /// Whether the same file was imported before, with an earlier `IMPORT_VERSION` or without
    /// sharing. Its tags may since have moved to newer images, and must not be moved back.
    pub was_imported: bool,
}

fn load_imported(root: &Path) -> BTreeMap<PathBuf, Imported> {
    let bytes = std::fs::read(root.join(IMPORTED_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Lists the archives in `directory` that are new or have changed, sorted by name. If `is_sharing`,
/// the list also has the archives that were imported while sharing was off.
pub(super) fn changed(root: &Path, directory: &Path, is_sharing: bool) -> Vec<Archive> {
    let imports = load_imported(root);
    let mut archives = Vec::new();
    for path in archive_paths(directory) {
        let Ok(metadata) = path.metadata() else {
            continue;
        };
        let length_and_mtime = format!("{} {:?}", metadata.len(), metadata.modified().ok());
        let suffix = if is_sharing { SHARED_SUFFIX } else { "" };
        let mark = format!("{length_and_mtime} {IMPORT_VERSION}{suffix}");
        let was_imported = match imports.get(&path) {
            Some(previous) if previous.is_current(&mark) => continue,
            Some(previous) => previous.mark.starts_with(&length_and_mtime),
            None => false,
        };
        archives.push(Archive {
            path,
            mark,
            was_imported,
        });
    }
    archives
}

/// The paths of the archives in `directory`. A directory that cannot be read has none.
fn archive_paths(directory: &Path) -> BTreeSet<PathBuf> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return BTreeSet::new();
    };
    entries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| is_archive(path))
        .collect()
}

/// Remembers that the archive was imported, and the IDs of its images.
pub(super) fn record(root: &Path, archive: Archive, images: Vec<String>) {
    let mut imports = load_imported(root);
    let mark = archive.mark;
    imports.insert(archive.path, Imported { mark, images });
    let path = root.join(IMPORTED_FILE);
    if let Ok(bytes) = serde_json::to_vec_pretty(&imports)
        && let Err(error) = caravel_host::files::replace(&path, bytes, 0o644)
    {
        tracing::warn!(path = %path.display(), %error, "imported archives not remembered: they are imported again at the next start");
    }
}

/// Returns the IDs of the imported images whose archives were not deleted. These images must not be
/// garbage collected. A directory that is missing or unreadable may only be unmounted.
pub(super) fn pinned(root: &Path) -> BTreeSet<String> {
    let is_deleted = |path: &Path| {
        path.parent().is_some_and(Path::is_dir) && path.try_exists().is_ok_and(|exists| !exists)
    };
    let present = load_imported(root)
        .into_iter()
        .filter(|(path, _)| !is_deleted(path));
    present.flat_map(|(_, imported)| imported.images).collect()
}

fn is_archive(path: &Path) -> bool {
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    [".tar", ".tar.gz", ".tgz", ".tar.zst"]
        .iter()
        .any(|extension| name.ends_with(extension))
        && path.is_file()
}
