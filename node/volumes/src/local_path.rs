//! Directories of the built-in provisioner: one for each volume, all in one place of this machine.
//!
//! Made before the volume is known to the cluster and moved aside before it is forgotten; never made again where data is missed.
//! Each is then deleted by itself, so that one that is huge, or cannot be deleted, holds up no other.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// What is being deleted is stored here: a large directory may take longer than the machine stays up.
const GOING: &str = ".going";
/// Held while that directory must not be removed.
static GOING_IN_USE: std::sync::Mutex<()> = std::sync::Mutex::new(());

/// The directory `name` below `root`, which anyone in a pod may write.
///
/// # Errors
/// A name that is no single part of a path, or what the system said.
pub fn make(root: &Path, name: &str) -> io::Result<PathBuf> {
    let path = place(root, name)?;
    fs::create_dir_all(root)?;
    // Only pods reach the volumes, through their own mounts.
    fs::set_permissions(root, Permissions::from_mode(0o700))?;
    match fs::create_dir(&path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    fs::set_permissions(&path, Permissions::from_mode(0o777))?;
    fs::File::open(root)?.sync_all()?;
    Ok(path)
}

/// Moves it aside, for [`purge`]. One that is not there is no error. Returns the path that it had.
///
/// # Errors
/// As [`make`].
pub fn retire(root: &Path, name: &str) -> io::Result<PathBuf> {
    let path = place(root, name)?;
    let _shared = GOING_IN_USE.lock();
    match fs::symlink_metadata(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(path),
        found => found?,
    };
    fs::create_dir_all(root.join(GOING))?;
    fs::rename(&path, root.join(GOING).join(name))?;
    fs::File::open(root)?.sync_all()?;
    Ok(path)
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
    caravel_tree::remove(&place(&root.join(GOING), name)?)?;
    let _shared = GOING_IN_USE.lock();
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

    fn remove(root: &Path, name: &str) -> io::Result<PathBuf> {
        let path = retire(root, name)?;
        purge(root, name).map(|()| path)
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
