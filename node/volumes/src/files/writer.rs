//! Replaces the files of a volume atomically, like upstream's AtomicWriter.
//!
//! The files are written to a new directory, and the symlink `..data` is then replaced by a rename.
//! A reader sees either the old files or the new ones.
//!
//! ```text
//! ..2026_01_02_03_04_05.123456789/config.yaml
//! ..data -> ..2026_01_02_03_04_05.123456789
//! config.yaml -> ..data/config.yaml
//! ```

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;

use crate::error::{Cause, io as failed};
use crate::sources::content::{File, Files};

const DATA: &str = "..data";

/// Whether `write` has filled the directory.
pub(crate) fn is_written(dir: &Path) -> bool {
    dir.join(DATA).is_symlink()
}

/// Makes the directory hold exactly `files`. `group` is the pod's `fsGroup`. Returns whether
/// anything changed.
pub(crate) fn write(dir: &Path, files: &Files, group: Option<u32>) -> Result<bool, Cause> {
    let current = fs::read_link(dir.join(DATA)).ok();
    let top_level_names: BTreeSet<&str> =
        files.keys().filter_map(|p| p.split('/').next()).collect();
    // If the content is unchanged, no new directory is needed.
    if let Some(current) = &current
        && has_same_content(&dir.join(current), files)
    {
        return create_missing_links(dir, &top_level_names);
    }
    if let Some(group) = group {
        set_group(dir, group).map_err(failed("set the group of", dir))?;
    }
    let stamp = caravel_host::clock::machine_now()
        .strftime("..%Y_%m_%d_%H_%M_%S.%9f")
        .to_string();
    write_new_dir(dir, &stamp, files, group)?;
    switch_data_link(dir, &stamp)?;
    link_top_level_names(dir, &top_level_names)?;
    remove_outdated(dir, &stamp, &top_level_names)?;
    Ok(true)
}

/// Writes the files to the new subdirectory `stamp`, to which no link points yet.
fn write_new_dir(dir: &Path, stamp: &str, files: &Files, group: Option<u32>) -> Result<(), Cause> {
    let new_dir = dir.join(stamp);
    DirBuilder::new()
        .mode(0o755)
        .create(&new_dir)
        .map_err(failed("create", &new_dir))?;
    for (path, file) in files {
        let target = new_dir.join(path);
        if let Err(error) = write_file(&new_dir, &target, file, group) {
            // Remove the partial files. Otherwise failed attempts would fill the tmpfs, and no
            // later one could succeed.
            let _ = caravel_tree::remove(&new_dir);
            return Err(failed("write", &target)(error));
        }
    }
    Ok(())
}

/// Points `..data` to the subdirectory `stamp`, by renaming a temporary link over it.
fn switch_data_link(dir: &Path, stamp: &str) -> Result<(), Cause> {
    // An interrupted write may have left the temporary link behind.
    let link = dir.join("..data_tmp");
    match fs::remove_file(&link) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed("remove", &link)(e)),
        _ => {}
    }
    symlink(stamp, &link).map_err(failed("link", &link))?;
    let data = dir.join(DATA);
    caravel_host::files::rename(&link, &data).map_err(failed("replace", &data))
}

/// Links each top-level name, such as `config.yaml`, into `..data`.
fn link_top_level_names(dir: &Path, names: &BTreeSet<&str>) -> Result<(), Cause> {
    for name in names {
        let visible = dir.join(name);
        let to = Path::new(DATA).join(name);
        // A directory here is the mount point of another volume.
        let is_mount_point = fs::symlink_metadata(&visible).is_ok_and(|meta| meta.is_dir());
        if !is_mount_point && fs::read_link(&visible).ok().as_deref() != Some(to.as_path()) {
            // The container runtime may have left a file at this path as a mount point.
            let _ = fs::remove_file(&visible);
            symlink(&to, &visible).map_err(failed("link", &visible))?;
        }
    }
    Ok(())
}

/// Removes the directories of earlier writes, and the links that are not in `names`.
fn remove_outdated(dir: &Path, stamp: &str, names: &BTreeSet<&str>) -> Result<(), Cause> {
    for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
        let entry = entry.map_err(failed("list", dir))?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        let path = entry.path();
        if name == DATA || name == stamp {
            continue;
        }
        if name.starts_with("..") {
            caravel_tree::remove(&path).map_err(failed("remove", &path))?;
        } else if !names.contains(name) && path.is_symlink() {
            fs::remove_file(&path).map_err(failed("remove", &path))?;
        }
    }
    Ok(())
}

/// Creates the top-level symlinks, such as `config.yaml`, that are missing. That happens if a write
/// was interrupted after it had replaced `..data`. Returns whether any was missing.
fn create_missing_links(dir: &Path, names: &BTreeSet<&str>) -> Result<bool, Cause> {
    let mut has_changed = false;
    for name in names {
        let visible = dir.join(name);
        if fs::symlink_metadata(&visible).is_err() {
            symlink(Path::new(DATA).join(name), &visible).map_err(failed("link", &visible))?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

/// Sets the directory's group to the `fsGroup`. With the setgid bit, the directories and links
/// below it inherit the group.
fn set_group(dir: &Path, group: u32) -> io::Result<()> {
    const SETGID: u32 = 0o2000;
    const OWNER_AND_GROUP_MAY_LIST: u32 = 0o550;
    std::os::unix::fs::chown(dir, None, Some(group))?;
    let mode = fs::metadata(dir)?.permissions().mode();
    let new_mode = mode | SETGID | OWNER_AND_GROUP_MAY_LIST;
    fs::set_permissions(dir, fs::Permissions::from_mode(new_mode))
}

fn write_file(top: &Path, target: &Path, file: &File, group: Option<u32>) -> io::Result<()> {
    if let Some(parent) = target.parent().filter(|p| *p != top) {
        DirBuilder::new()
            .mode(0o755)
            .recursive(true)
            .create(parent)?;
    }
    let mut out = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(file.mode)
        .open(target)?;
    out.write_all(&file.content)?;
    // Set the mode explicitly, to override the umask. With an `fsGroup`, the file also becomes
    // readable by its owner and its group.
    let mode = if group.is_some() {
        file.mode | 0o440
    } else {
        file.mode
    };
    out.set_permissions(fs::Permissions::from_mode(mode))?;
    if file.user.is_some() || group.is_some() {
        std::os::unix::fs::chown(target, file.user, group)?;
    }
    Ok(())
}

/// Whether the directory `top` holds exactly the contents of `files`.
fn has_same_content(top: &Path, files: &Files) -> bool {
    // First check that the tree has no extra file, and then compare the contents.
    let mut pending = vec![top.to_owned()];
    while let Some(dir) = pending.pop() {
        let Ok(entries) = fs::read_dir(&dir) else {
            continue;
        };
        for entry in entries.flatten() {
            let path = entry.path();
            let Ok(meta) = entry.metadata() else {
                return false;
            };
            let name = path.strip_prefix(top).ok().and_then(Path::to_str);
            // The runtime creates an empty file with mode 0 as the mount point of another volume's
            // file.
            let is_mount_point = meta.len() == 0 && meta.permissions().mode() & 0o777 == 0;
            if meta.is_dir() {
                pending.push(path);
            } else if !is_mount_point && !name.is_some_and(|name| files.contains_key(name)) {
                return false;
            }
        }
    }
    files
        .iter()
        .all(|(path, file)| fs::read(top.join(path)).is_ok_and(|content| content == file.content))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(list: &[(&str, &str)]) -> Files {
        list.iter()
            .map(|(p, c)| {
                (
                    (*p).to_owned(),
                    File {
                        user: None,
                        content: c.as_bytes().to_vec(),
                        mode: 0o640,
                    },
                )
            })
            .collect()
    }

    fn visible(dir: &Path) -> String {
        let mut names: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.retain(|n| !n.starts_with(".."));
        names.sort();
        names
            .iter()
            .map(|n| {
                format!(
                    "{n}={}",
                    fs::read_to_string(dir.join(n)).unwrap_or("dir".into())
                )
            })
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn files_change_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert!(write(dir, &files(&[("a", "1"), ("sub/b", "2")]), None).unwrap());
        assert_eq!(visible(dir), "a=1 sub=dir");
        assert_eq!(fs::read_to_string(dir.join("sub/b")).unwrap(), "2");
        assert_eq!(
            fs::metadata(dir.join("a")).unwrap().permissions().mode() & 0o777,
            0o640
        );
        assert!(
            !write(dir, &files(&[("a", "1"), ("sub/b", "2")]), None).unwrap(),
            "nothing changed"
        );
        let before = fs::read_link(dir.join(DATA)).unwrap();
        assert!(write(dir, &files(&[("a", "3"), ("c", "4")]), None).unwrap());
        assert_eq!(visible(dir), "a=3 c=4");
        assert!(!dir.join(before).exists(), "old files are gone");
        assert!(write(dir, &Files::new(), None).unwrap());
        assert_eq!(visible(dir), "");
    }

    #[test]
    fn a_failed_update_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        // The write fails because `a` cannot be both a file and a directory.
        assert!(write(dir.path(), &files(&[("a", "1"), ("a/b", "2")]), None).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn directories_belong_to_the_fs_group() {
        use std::os::unix::fs::MetadataExt as _;
        let dir = tempfile::tempdir().unwrap();
        let group = fs::metadata(dir.path()).unwrap().gid();
        write(dir.path(), &files(&[("sub/b", "2")]), Some(group)).unwrap();
        for name in [".", DATA, "sub"] {
            let mode = fs::metadata(dir.path().join(name)).unwrap().mode();
            // The setgid bit is set, and the group may list and enter the directory.
            assert_eq!(mode & 0o2050, 0o2050, "{name}");
        }
    }

    #[test]
    fn missing_links_are_created_although_the_content_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(&[("a", "1"), ("sub/b", "2")]);
        write(dir.path(), &files, None).unwrap();
        fs::remove_file(dir.path().join("sub")).unwrap();
        assert!(write(dir.path(), &files, None).unwrap());
        assert_eq!(visible(dir.path()), "a=1 sub=dir");
    }
}
