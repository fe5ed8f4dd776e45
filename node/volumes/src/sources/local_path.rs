//! The directories of the built-in local-path provisioner. Each volume has its own directory in a
//! *root*, a directory named `volumes`. The root is in the node's data directory, unless the
//! StorageClass names another place in its parameter `nodePath`.
//!
//! A directory is created before its PersistentVolume, and is never created again if it goes
//! missing. Deletion has two steps. [`retire`] moves the directory aside before the
//! PersistentVolume is deleted. [`purge`] then deletes each directory separately, so that a huge or
//! undeletable directory does not delay the others.
//!
//! ```text
//! volumes/pvc-1234          in use
//! volumes/.going/pvc-5678   retired, and waiting to be purged
//! ```

pub mod disk;
pub mod moved;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::files::quota;
use crate::mounts::mounter::Mounter;

/// The last path component of every root.
pub const DIRECTORY: &str = "volumes";
/// The file that marks a root below a `nodePath` as the provisioner's. The file is missing while
/// the `nodePath`'s disk is not mounted.
const MARKER: &str = ".local-path";
/// Holds the retired directories, so that a long deletion can resume after a reboot.
const RETIRED: &str = ".going";
const MAX_RENAME_RETRIES: usize = 8;

/// A volume's directory.
#[derive(Debug, PartialEq, Eq)]
pub struct Directory {
    pub path: PathBuf,
    /// Whether a project quota limits its size.
    pub is_limited: bool,
}

/// Creates the world-writable directory `name` in `root`, and limits it to `bytes` if the file
/// system supports project quotas.
///
/// # Errors
/// `name` is not a valid volume name, or a file system operation fails.
pub fn make(
    root: &Path,
    name: &str,
    bytes: Option<u64>,
    mounter: &dyn Mounter,
) -> io::Result<Directory> {
    let path = volume_path(root, name)?;
    create(root)?;
    // Keep the machine's other users out. Pods reach their volumes through their own mounts.
    fs::set_permissions(root, Permissions::from_mode(0o700))?;
    create(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o777))?;
    let (parent, directory) = (File::open(root)?, File::open(&path)?);
    let is_limited = match bytes.filter(|_| mounter.supports_quotas(&parent)) {
        None => false,
        Some(bytes) if fs::read_dir(&path)?.next().is_none() => {
            quota::assign(&directory, bytes).map(|()| true)?
        }
        // A directory that already has files is never put into a new quota project, because the
        // quota would not count those files. Only an existing limit is changed.
        Some(bytes) => quota::resize(&directory, Some(bytes))?,
    };
    parent.sync_all()?;
    Ok(Directory { path, is_limited })
}

fn create(directory: &Path) -> io::Result<()> {
    match fs::create_dir(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Creates and marks a root in a `nodePath`. The `nodePath` itself must exist.
///
/// # Errors
/// The root or its marker cannot be created.
pub fn mark(root: &Path) -> io::Result<()> {
    create(root)?;
    File::create(root.join(MARKER)).map(drop)
}

/// Whether [`mark`] has prepared this root.
pub fn is_marked(root: &Path) -> bool {
    root.join(MARKER).exists()
}

/// Changes the limit of an existing directory.
///
/// # Errors
/// As [`make`].
pub fn resize(root: &Path, name: &str, bytes: u64, mounter: &dyn Mounter) -> io::Result<Directory> {
    let path = volume_path(root, name)?;
    let is_limited = mounter.supports_quotas(&File::open(root)?)
        && quota::resize(&File::open(&path)?, Some(bytes))?;
    Ok(Directory { path, is_limited })
}

/// Moves a volume's directory aside for [`purge`], and returns its former path. A missing directory
/// is not an error.
///
/// # Errors
/// As [`make`].
pub fn retire(root: &Path, name: &str) -> io::Result<PathBuf> {
    let path = volume_path(root, name)?;
    match fs::symlink_metadata(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(path),
        Err(error) => return Err(error),
        Ok(_) => {}
    }
    let retired_dir = root.join(RETIRED);
    let attempt = || {
        create(&retired_dir)
            .and_then(|()| caravel_host::files::rename(&path, retired_dir.join(name)))
    };
    // A concurrent purge removes `retired_dir` when it is empty, so the rename is retried.
    let has_lost_race = |result: &io::Result<()>| {
        result
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    };
    let mut moved = attempt();
    for _ in 0..MAX_RENAME_RETRIES {
        if !has_lost_race(&moved) {
            break;
        }
        moved = attempt();
    }
    match moved.as_ref().map_err(io::Error::kind) {
        // The disk is too full for a rename. Delete the directory in place, which frees space.
        Err(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => delete(&path)?,
        _ => moved?,
    }
    File::open(root)?.sync_all()?;
    Ok(path)
}

fn delete(path: &Path) -> io::Result<()> {
    // Remove the quota. This fails if quotas have been turned off. The error is ignored, because
    // the data must be deleted anyway.
    let _ = File::open(path).and_then(|directory| quota::resize(&directory, None));
    caravel_tree::remove(path)
}

/// Lists the volumes that are retired but not yet purged.
pub fn retired(root: &Path) -> Vec<String> {
    let entries = fs::read_dir(root.join(RETIRED))
        .into_iter()
        .flatten()
        .flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

/// Deletes a retired directory and its contents.
///
/// # Errors
/// As [`make`]. The next call resumes the deletion.
pub fn purge(root: &Path, name: &str) -> io::Result<()> {
    delete(&volume_path(&root.join(RETIRED), name)?)?;
    let _ = fs::remove_dir(root.join(RETIRED));
    Ok(())
}

fn volume_path(root: &Path, name: &str) -> io::Result<PathBuf> {
    let is_valid = name.starts_with("pvc-")
        && name.len() <= 255
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_valid {
        Ok(root.join(name))
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{name:?} is not a directory of the local-path provisioner"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make(root: &Path, name: &str) -> io::Result<PathBuf> {
        super::make(root, name, Some(1 << 20), &crate::KernelMounter)
            .map(|directory| directory.path)
    }

    fn remove(root: &Path, name: &str) -> io::Result<PathBuf> {
        let path = retire(root, name)?;
        purge(root, name).map(|()| path)
    }

    #[test]
    fn a_root_created_by_an_earlier_release_is_recognized() {
        let disk = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/local-path");
        let root = disk.join(DIRECTORY);
        assert!(is_marked(&root) && !is_marked(&disk));
        assert!(
            volume_path(&root, "pvc-kept")
                .unwrap()
                .join("word")
                .is_file()
        );
    }

    #[test]
    fn each_volume_is_purged_separately() {
        let root = tempfile::tempdir().unwrap();
        for name in ["pvc-1", "pvc-2"] {
            let path = make(root.path(), name).unwrap();
            retire(root.path(), name).unwrap();
            assert!(!path.exists());
        }
        purge(root.path(), "pvc-2").unwrap();
        assert_eq!(retired(root.path()), ["pvc-1"]);
    }

    #[test]
    fn creation_and_deletion_are_idempotent_and_reject_invalid_names() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("volumes");
        assert_eq!(remove(&root, "pvc-a").unwrap(), root.join("pvc-a"));
        let directory_path = make(&root, "pvc-1_n_c").unwrap();
        fs::write(directory_path.join("file"), "kept").unwrap();
        assert_eq!(make(&root, "pvc-1_n_c").unwrap(), directory_path);
        assert_eq!(
            fs::read_to_string(directory_path.join("file")).unwrap(),
            "kept"
        );
        for bad in [
            "", ".", "..", "pvc-a/b", "../x", ".going", "pvc-a b", "photos",
        ] {
            assert!(
                make(&root, bad).is_err() && remove(&root, bad).is_err(),
                "{bad}"
            );
        }
        remove(&root, "pvc-1_n_c").unwrap();
        remove(&root, "pvc-1_n_c").unwrap();
        assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
    }
}
