//! Directories of the built-in provisioner: one for each volume, all in one place of this machine.
//!
//! Made before the volume is known to the cluster and removed before it is forgotten; never made again where data is missed.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Release 0.2 moved volumes here to remove them, and may have left some.
const GOING: &str = ".going";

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

/// Removes it with all that is in it. One that is not there is removed.
///
/// # Errors
/// As [`make`]; what was begun goes on with the next call.
pub fn remove(root: &Path, name: &str) -> io::Result<PathBuf> {
    let path = place(root, name)?;
    caravel_tree::remove(&path)?;
    caravel_tree::remove(&root.join(GOING).join(name))?;
    let _ = fs::remove_dir(root.join(GOING));
    Ok(path)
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
        fs::create_dir_all(root.join(".going/pvc-1_n_c/left")).unwrap();
        remove(&root, "pvc-1_n_c").unwrap();
        remove(&root, "pvc-1_n_c").unwrap();
        assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
    }
}
