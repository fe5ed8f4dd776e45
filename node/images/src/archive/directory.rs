//! Remembers which image archives were imported from the directories that the node watches, so that
//! an unchanged archive is not imported again. The record is `imported.json` in the image store's
//! `root`.
//!
//! *Sharing* is the setting that prepares imported images for being sent to other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const IMPORTED_FILE: &str = "imported.json";
/// The version of the import logic. Increment it when an import starts to record more data. Every
/// archive is then imported again.
const IMPORT_VERSION: u32 = 2;
/// The suffix of an [`Archive::mark`] if sharing was on during the import.
const SHARED_SUFFIX: &str = " shared";

#[derive(Serialize, Deserialize)]
struct Imported {
    /// The [`Archive::mark`] of the last import.
    mark: String,
    /// The IDs of the archive's images.
    images: Vec<String>,
}

pub(super) struct Archive {
    pub path: PathBuf,
    /// Identifies this import: the file's length and modification time, `IMPORT_VERSION`, and
    /// whether sharing is on.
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
    let known = load_imported(root);
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let paths: BTreeSet<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| is_archive(path))
        .collect();
    let archives = paths.into_iter().filter_map(|path| {
        let metadata = path.metadata().ok()?;
        let version = format!("{} {:?}", metadata.len(), metadata.modified().ok());
        let was_imported = known
            .get(&path)
            .is_some_and(|previous| previous.mark.starts_with(&version));
        let mark = format!(
            "{version} {IMPORT_VERSION}{}",
            if is_sharing { SHARED_SUFFIX } else { "" }
        );
        Some(Archive {
            path,
            mark,
            was_imported,
        })
    });
    archives
        .filter(|archive| {
            known.get(&archive.path).is_none_or(|previous| {
                previous.mark != archive.mark
                    && previous.mark.strip_suffix(SHARED_SUFFIX) != Some(&archive.mark)
            })
        })
        .collect()
}

pub(super) fn record(root: &Path, Archive { path, mark, .. }: Archive, images: Vec<String>) {
    let mut known = load_imported(root);
    known.insert(path, Imported { mark, images });
    let path = root.join(IMPORTED_FILE);
    if let Ok(bytes) = serde_json::to_vec_pretty(&known)
        && let Err(error) = std::fs::write(&path, bytes)
    {
        tracing::warn!(path = %path.display(), %error, "imported archives not remembered: they are imported again at the next start");
    }
}

/// Returns the IDs of the imported images whose archives still exist. These images must not be
/// garbage collected.
pub(super) fn pinned(root: &Path) -> BTreeSet<String> {
    let present = load_imported(root)
        .into_iter()
        .filter(|(path, _)| path.exists());
    present.flat_map(|(_, archive)| archive.images).collect()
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
