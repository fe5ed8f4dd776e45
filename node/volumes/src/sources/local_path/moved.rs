//! Finds local-path volumes after the node's data directory was moved. A PersistentVolume's path is
//! immutable, so the path still names the old location (ADR 54). A *root* is a directory that has
//! one subdirectory for each volume.
//!
//! If the volume is in both places, either may be outdated, so no new pod gets it. This module never
//! creates or deletes a volume's directory.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{is_marked, volume_path};
use crate::error::{Cause, io as failed};

/// A file in the current root that lists the root's former paths, one per line.
const MOVED_FROM: &str = ".moved-from";

/// Returns the directory in `root` of a volume that was created at `path` and is no longer there.
pub fn find(root: &Path, path: &Path) -> Option<PathBuf> {
    let moved = volume_path(root, path.file_name()?.to_str()?).ok()?;
    (moved.is_dir() && is_missing(path)).then_some(moved)
}

/// The copy in `root` of a volume that is still at `path`. A link or a bind mount is not a copy.
fn stale_copy(root: &Path, path: &Path) -> Option<PathBuf> {
    let copy = volume_path(root, path.file_name()?.to_str()?).ok()?;
    (inode(&copy)? != inode(path)?).then_some(copy)
}

/// Returns the directory to mount for the PersistentVolume `name`, which was created at `path`.
/// `root` is the current default root.
///
/// A pod that already has one of two copies mounted keeps it. If that is the original, the copy in
/// `root` is outdated. It gets the suffix `.stale`, so that it never takes the original's place.
///
/// # Errors
/// The volume exists twice, and the pod has neither mounted.
pub fn locate(root: &Path, path: &Path, pod_dir: &Path, name: &str) -> Result<PathBuf, Cause> {
    let Some(copy) = stale_copy(root, path) else {
        return Ok(find(root, path).unwrap_or_else(|| path.to_owned()));
    };
    let mounts = pod_dir.join("volumes/kubernetes.io~local-volume");
    let mounted = inode(&mounts.join(name));
    let is_mounted = |directory: &Path| mounted.is_some() && mounted == inode(directory);
    if is_mounted(&copy) {
        return Ok(copy);
    }
    let original = path.to_owned();
    if !is_mounted(path) {
        return Err(Cause::TwoCopies { original, copy });
    }
    let stale = copy.with_added_extension("stale");
    caravel_host::files::rename(&copy, &stale)
        .and_then(|()| caravel_host::files::flush_directory(root))
        .map_err(failed("rename the outdated copy", &copy))?;
    tracing::warn!(
        ?original,
        ?stale,
        "a pod still uses a volume's original directory, so its copy was renamed"
    );
    Ok(original)
}

fn inode(path: &Path) -> Option<(u64, u64)> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Whether the volume `name` has moved from the root `former` to `root`. It has if its directory is
/// only in `root`, and `former` is then added to the file `MOVED_FROM`.
///
/// A directory that is in neither root may have been moved and then deleted, or its disk may not be
/// mounted. It counts as moved only if `MOVED_FROM` lists `former`.
///
/// # Errors
/// `name` is not a valid volume name.
pub fn detect_and_record_move(root: &Path, former: &Path, name: &str) -> io::Result<bool> {
    let path = volume_path(former, name)?;
    let record = root.join(MOVED_FROM);
    let known = fs::read_to_string(&record).unwrap_or_default();
    let is_known = known.lines().any(|line| Path::new(line) == former);
    if find(root, &path).is_none() {
        // A marker file in `former` shows that `former` is still in use, and so has not moved.
        return Ok(is_known && is_missing(&path) && !is_marked(former));
    }
    if !is_known {
        // Ignore errors, because a full disk must not prevent a deletion.
        let _ = fs::File::options()
            .append(true)
            .create(true)
            .open(record)
            .and_then(|mut file| {
                file.write_all(format!("{}\n", former.display()).as_bytes())?;
                file.sync_all()
            });
    }
    Ok(true)
}

fn is_missing(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_counts_as_moved_only_if_it_is_in_the_new_root_and_not_in_the_old_one() {
        for (in_old, in_new, is_moved) in [
            (false, true, true),
            (true, true, false),
            (true, false, false),
            (false, false, false),
        ] {
            let top = tempfile::tempdir().unwrap();
            let [old, new] = ["old", "new"].map(|name| top.path().join(name));
            for (root, exists) in [(&old, in_old), (&new, in_new)] {
                if exists {
                    fs::create_dir_all(root.join("pvc-1")).unwrap();
                }
            }
            assert_eq!(
                find(&new, &old.join("pvc-1")),
                is_moved.then(|| new.join("pvc-1"))
            );
            assert_eq!(
                stale_copy(&new, &old.join("pvc-1")).is_some(),
                in_old && in_new
            );
            assert_eq!(
                detect_and_record_move(&new, &old, "pvc-1").unwrap(),
                is_moved
            );
            // This volume is in neither root, so the result depends on whether the previous call
            // has recorded `old` in `MOVED_FROM`.
            assert_eq!(
                detect_and_record_move(&new, &old, "pvc-deleted").unwrap(),
                is_moved
            );
        }
    }

    #[test]
    fn a_volume_that_exists_twice_is_kept_only_by_a_pod_that_has_it_mounted() {
        // The columns are the root whose directory the pod has mounted, and whether the copy is used
        // once the original has been deleted.
        for (mounted, is_copy_used) in [(None, true), (Some("new"), true), (Some("old"), false)] {
            let top = tempfile::tempdir().unwrap();
            let volume_in = |root: &str| top.path().join(root).join("pvc-1");
            let mounts = top.path().join("volumes/kubernetes.io~local-volume");
            for directory in [&volume_in("old"), &volume_in("new"), &mounts] {
                fs::create_dir_all(directory).unwrap();
            }
            let expected = mounted.map(volume_in);
            if let Some(directory) = &expected {
                // Like a bind mount, the link has the inode of its source.
                std::os::unix::fs::symlink(directory, mounts.join("pv")).unwrap();
            }
            let root = top.path().join("new");
            let located = || locate(&root, &volume_in("old"), top.path(), "pv").ok();
            assert_eq!(located(), expected);
            fs::remove_dir(volume_in("old")).unwrap();
            assert_eq!(located() == Some(volume_in("new")), is_copy_used);
            assert_eq!(root.join("pvc-1.stale").exists(), !is_copy_used);
        }
    }

    #[test]
    fn a_list_of_former_roots_written_by_an_earlier_release_is_read() {
        let root =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/local-path/volumes");
        for (former, expected) in [
            ("/former/node/volumes", true),
            ("/unmounted/volumes", false),
        ] {
            assert_eq!(
                detect_and_record_move(&root, Path::new(former), "pvc-1").unwrap(),
                expected
            );
        }
    }
}
