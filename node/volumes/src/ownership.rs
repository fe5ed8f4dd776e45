//! Gives a volume to the Pod's group (`fsGroup`), file by file and never through a link.
//!
//! Follows `SetVolumeOwnership` of `pkg/volume`: the group may read and write, and what is made later is the group's too.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use caravel_tree::Entry;
use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Stat, chownat, fchmod, fchown, fstat, openat,
};
use rustix::io::Errno;

/// Gives the volume at `path` to the Pod's `fsGroup`, if it has one.
///
/// # Errors
/// A file whose owner or mode cannot be changed.
pub fn apply_fs_group(path: &std::path::Path, pod: &Pod) -> io::Result<()> {
    give(&File::open(path)?, pod)
}

/// Does nothing for a Pod without a group, or where the top is the group's already and the Pod says that this is enough.
pub(crate) fn give(volume: &File, pod: &Pod) -> io::Result<()> {
    let context = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.security_context.as_ref());
    let group = context
        .and_then(|context| context.fs_group)
        .and_then(|group| u32::try_from(group).ok());
    let Some(group) = group else {
        return Ok(());
    };
    let top = fstat(volume)?;
    let lazily = context.and_then(|context| context.fs_group_change_policy.as_deref())
        == Some("OnRootMismatch");
    if lazily && is_given(&top, group) {
        return Ok(());
    }
    caravel_tree::walk(volume, |entry| give_entry(entry, group))?;
    // The top comes last: it says that all below it is done.
    change(volume, group)
}

/// The permissions that the group must have.
fn wanted(stat: &Stat) -> u32 {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => 0o2770,
        _ => 0o660,
    }
}

fn is_given(stat: &Stat, group: u32) -> bool {
    stat.st_gid == group && stat.st_mode & wanted(stat) == wanted(stat)
}

fn change(file: impl AsFd, group: u32) -> io::Result<()> {
    let stat = fstat(&file)?;
    if !is_given(&stat, group) {
        fchown(&file, None, Some(Gid::from_raw(group)))?;
        fchmod(&file, Mode::from_raw_mode(stat.st_mode | wanted(&stat)))?;
    }
    Ok(())
}

fn give_entry(entry: &Entry<'_>, group: u32) -> io::Result<()> {
    if entry.is_mount() {
        return Ok(());
    }
    if !matches!(
        entry.file_type(),
        FileType::RegularFile | FileType::Directory
    ) {
        // Links, sockets, devices: the owner changes, nothing is opened.
        let id = Some(Gid::from_raw(group));
        let _ = chownat(
            entry.parent,
            entry.name,
            None,
            id,
            AtFlags::SYMLINK_NOFOLLOW,
        );
        return Ok(());
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match openat(entry.parent, entry.name, flags, Mode::empty()) {
        Ok(opened) => change(opened, group),
        // The top would say that this file is done.
        Err(errno) if is_outage(errno) => Err(errno.into()),
        // Deleted or replaced meanwhile.
        Err(_) => Ok(()),
    }
}

/// Whether the error concerns the server or this process, and not one file.
fn is_outage(errno: Errno) -> bool {
    matches!(
        errno,
        Errno::NOTCONN | Errno::SHUTDOWN | Errno::TIMEDOUT | Errno::MFILE | Errno::NFILE
    )
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use serde_json::json;

    use super::*;

    #[test]
    fn all_but_links_becomes_the_groups() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("v");
        fs::create_dir_all(volume.join("a")).unwrap();
        fs::write(volume.join("a/file"), "").unwrap();
        let deep = format!("v/{}", "d/".repeat(300));
        fs::create_dir_all(dir.path().join(&deep)).unwrap();
        fs::write(dir.path().join("outside"), "").unwrap();
        fs::set_permissions(
            dir.path().join("outside"),
            fs::Permissions::from_mode(0o600),
        )
        .unwrap();
        symlink("../outside", volume.join("link")).unwrap();
        // One's own group is one that anybody may give.
        let group = fs::metadata(dir.path()).unwrap().gid();
        let pod: Pod = serde_json::from_value(
            json!({"spec": {"containers": [], "securityContext": {"fsGroup": group}}}),
        )
        .unwrap();
        give(&File::open(&volume).unwrap(), &pod).unwrap();
        let mode = |path: &str| fs::metadata(dir.path().join(path)).unwrap().mode() & 0o7777;
        assert_eq!(mode("v") & 0o2770, 0o2770);
        assert_eq!(mode("v/a") & 0o2770, 0o2770);
        assert_eq!(mode("v/a/file") & 0o660, 0o660);
        assert_eq!(mode(&deep) & 0o2770, 0o2770);
        assert_eq!(mode("outside"), 0o600);
    }
}
