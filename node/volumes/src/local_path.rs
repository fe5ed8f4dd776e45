//! Directories of the built-in provisioner: one for each volume, in `volumes` of the node's data directory or of a `nodePath`.
//!
//! Made before the volume is known to the cluster and moved aside before it is forgotten; never made again where data is missed.
//! Each is then deleted by itself, so that one that is huge, or cannot be deleted, holds up no other.

pub mod moved;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::mounter::Mounter;
use crate::quota;

/// The name of every root of volumes.
pub const DIRECTORY: &str = "volumes";
/// Marks a root below a `nodePath` as the provisioner's. It is missing while the disk is not mounted.
const MARKER: &str = ".local-path";
/// What is being deleted is stored here: a large directory may take longer than the machine stays up.
const GOING: &str = ".going";

/// A volume's directory.
#[derive(Debug, PartialEq, Eq)]
pub struct Directory {
    pub path: PathBuf,
    /// It has a project quota.
    pub is_limited: bool,
}

/// The directory `name` below `root`, which anyone in a pod may write. Limited to `bytes` if the file system can do that.
///
/// # Errors
/// A name that is no single part of a path, or what the system said.
pub fn make(
    root: &Path,
    name: &str,
    bytes: Option<u64>,
    mounter: &dyn Mounter,
) -> io::Result<Directory> {
    let path = place(root, name)?;
    create(root)?;
    // Only pods reach the volumes, through their own mounts.
    fs::set_permissions(root, Permissions::from_mode(0o700))?;
    create(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o777))?;
    let (parent, directory) = (File::open(root)?, File::open(&path)?);
    let is_limited = match bytes.filter(|_| mounter.supports_quotas(&parent)) {
        None => false,
        Some(bytes) if fs::read_dir(&path)?.next().is_none() => {
            quota::assign(&directory, bytes).map(|()| true)?
        }
        // Data that was written without a limit never gets one.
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

/// Prepares a root below a `nodePath`, which must exist.
///
/// # Errors
/// What the system said.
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
    let path = place(root, name)?;
    let is_limited = mounter.supports_quotas(&File::open(root)?)
        && quota::resize(&File::open(&path)?, Some(bytes))?;
    Ok(Directory { path, is_limited })
}

/// Moves it aside, for [`purge`]. One that is not there is no error. Returns the path that it had.
///
/// # Errors
/// As [`make`].
pub fn retire(root: &Path, name: &str) -> io::Result<PathBuf> {
    let path = place(root, name)?;
    match fs::symlink_metadata(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(path),
        found => found?,
    };
    let going = root.join(GOING);
    let attempt =
        || create(&going).and_then(|()| caravel_host::files::rename(&path, going.join(name)));
    // A purge removes that directory when it is empty.
    let has_lost_race = |it: &io::Result<()>| {
        it.as_ref()
            .is_err_and(|it| it.kind() == io::ErrorKind::NotFound)
    };
    let moved = (0..8)
        .map(|_| attempt())
        .find(|it| !has_lost_race(it))
        .unwrap_or_else(attempt);
    match moved.as_ref().map_err(io::Error::kind) {
        // Deleting a volume is how a full disk gets space again.
        Err(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => delete(&path)?,
        _ => moved?,
    }
    File::open(root)?.sync_all()?;
    Ok(path)
}

fn delete(path: &Path) -> io::Result<()> {
    // This fails if quotas have been turned off, and the data must be deleted all the same.
    let _ = File::open(path).and_then(|directory| quota::resize(&directory, None));
    caravel_tree::remove(path)
}

/// The names that are retired and not purged yet.
pub fn retired(root: &Path) -> Vec<String> {
    let entries = fs::read_dir(root.join(GOING))
        .into_iter()
        .flatten()
        .flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

/// Deletes a retired directory with all that is in it.
///
/// # Errors
/// As [`make`]; what was begun goes on with the next call.
pub fn purge(root: &Path, name: &str) -> io::Result<()> {
    delete(&place(&root.join(GOING), name)?)?;
    let _ = fs::remove_dir(root.join(GOING));
    Ok(())
}

fn place(root: &Path, name: &str) -> io::Result<PathBuf> {
    let good = name.starts_with("pvc-")
        && name.len() <= 255
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if good {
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
        super::make(root, name, Some(1 << 20), &crate::KernelMounter).map(|it| it.path)
    }

    fn remove(root: &Path, name: &str) -> io::Result<PathBuf> {
        let path = retire(root, name)?;
        purge(root, name).map(|()| path)
    }

    #[test]
    fn a_released_root_is_recognized() {
        let disk = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/local-path");
        let root = disk.join(DIRECTORY);
        assert!(is_marked(&root) && !is_marked(&disk));
        assert!(place(&root, "pvc-kept").unwrap().join("word").is_file());
    }

    #[test]
    fn each_volume_is_purged_by_itself() {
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
    fn directories_come_and_go_and_nothing_else() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("volumes");
        assert_eq!(remove(&root, "pvc-a").unwrap(), root.join("pvc-a"));
        let made = make(&root, "pvc-1_n_c").unwrap();
        fs::write(made.join("file"), "kept").unwrap();
        assert_eq!(make(&root, "pvc-1_n_c").unwrap(), made);
        assert_eq!(fs::read_to_string(made.join("file")).unwrap(), "kept");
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
