//! Checks that the disk of a StorageClass's `nodePath` is mounted. A mount point is still a
//! directory while its disk is missing, and a volume there would be on the wrong file system.
//!
//! The node expects the mount point that it last saw the `nodePath` on, and those of `/etc/fstab`.

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use caravel_api::csi::digest;
use caravel_tree::mounts;

use super::DIRECTORY;

/// A directory in the default root, with one file for each `nodePath`. The file is named by the
/// path's digest, and contains the path's mount point.
const RECORDS: &str = ".mount-points";
const FSTAB: &str = "/etc/fstab";

/// Checks that volumes may be created below `node_path`, and records its mount point in
/// `default_root`, the directory `volumes` in the node's data directory.
///
/// # Errors
/// `node_path` does not exist, or its disk is not mounted.
pub fn check_mounted(default_root: &Path, node_path: &Path) -> io::Result<()> {
    let table = mounts::table()?;
    let mounted = Vec::from_iter(mounts::mount_points(&table).map(|(path, _)| path));
    let fstab = read_if_present(Path::new(FSTAB))?;
    let fstab = String::from_utf8_lossy(&fstab);
    check(default_root, node_path, &mounted, &fstab)
}

fn check(
    default_root: &Path,
    node_path: &Path,
    mounted: &[PathBuf],
    fstab: &str,
) -> io::Result<()> {
    let root = node_path.canonicalize()?.join(DIRECTORY);
    let root = root.canonicalize().unwrap_or(root);
    let above_root = mounted.iter().filter(|point| root.starts_with(point));
    // Of a path's ancestors, the deepest sorts last.
    let current = above_root.max().map_or(Path::new("/"), PathBuf::as_path);
    let is_missing = |point: &Path| root.starts_with(point) && !current.starts_with(point);
    let not_mounted = |point: &Path, source: &Path| {
        Err(io::Error::other(format!(
            "no disk is mounted at {}: mount it, or remove that path from {} to use the disk of {}",
            point.display(),
            source.display(),
            current.display()
        )))
    };
    if let Some(point) = fstab_mount_points(fstab).find(|point| is_missing(point)) {
        return not_mounted(&point, Path::new(FSTAB));
    }
    let records = default_root.join(RECORDS);
    let record = records.join(digest(&[&node_path.to_string_lossy()]));
    let recorded = PathBuf::from(OsString::from_vec(read_if_present(&record)?));
    if recorded.is_absolute() && is_missing(&recorded) {
        return not_mounted(&recorded, &record);
    }
    if recorded != current {
        // A full data directory must not block another disk. The next check writes the record.
        let _ = fs::create_dir_all(&records).and_then(|()| {
            caravel_host::files::replace(&record, current.as_os_str().as_bytes(), 0o600)
        });
    }
    Ok(())
}

fn fstab_mount_points(fstab: &str) -> impl Iterator<Item = PathBuf> {
    let lines = fstab.lines().map(str::trim_start);
    lines
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_whitespace().nth(1))
        .map(|field| PathBuf::from(field.replace("\\040", " ")))
}

fn read_if_present(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        content => content,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_path_waits_for_the_disk_that_it_was_seen_on_or_that_fstab_names() {
        // The `nodePath` is `a/b`. The columns are the disk's mount point at each check, the line in
        // fstab, and whether the last check passes.
        for (history, fstab, expected) in [
            (&["", ""][..], "", true),
            (&["a/b", "a/b"], "", true),
            (&["", "a/b"], "", true),
            (&["a/b", "", "a/b"], "", true),
            (&["a/b", ""], "", false),
            (&["a/b", "", ""], "", false),
            (&["a", ""], "", false),
            (&["a/b", "a"], "", false),
            (&["a/b/volumes", ""], "", false),
            (&[""], "/dev/x TOP/a/b/ ext4 nofail", false),
            (&["a/b"], "/dev/x TOP/a/b/ ext4 nofail", true),
            (&[""], " #/dev/x TOP/a/b ext4 nofail", true),
            (&[""], "/dev/x TOP/a/bc ext4\n/dev/y none swap", true),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let top = directory.path().canonicalize().unwrap();
            let node_path = top.join("a/b");
            fs::create_dir_all(&node_path).unwrap();
            let fstab = fstab.replace("TOP", top.to_str().unwrap());
            let mut passes = Vec::new();
            for point in history {
                let mounted = [PathBuf::from("/"), top.join(point)];
                passes.push(check(&top.join(DIRECTORY), &node_path, &mounted, &fstab).is_ok());
            }
            assert_eq!(passes.pop(), Some(expected), "{history:?} {fstab}");
        }
    }
}
