//! Applies a Pod's `fsGroup` to every file of a volume, without following symlinks.
//!
//! Follows `SetVolumeOwnership` of `pkg/volume`: the group may read and write, and directories get
//! the setgid bit so that new files inherit the group.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use caravel_tree::Entry;
use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Stat, chownat, fchmod, fchown, fstat, openat,
};
use rustix::io::Errno;

/// Applies the Pod's `fsGroup`, if it has one, to the volume at `path`.
///
/// # Errors
/// The owner or mode of a file cannot be changed.
pub fn apply_fs_group(path: &std::path::Path, pod: &Pod) -> io::Result<()> {
    apply_to_volume(&File::open(path)?, pod)
}

/// Does nothing if the Pod has no `fsGroup`, or if its policy is `OnRootMismatch` and the volume's
/// root already matches.
pub(crate) fn apply_to_volume(volume: &File, pod: &Pod) -> io::Result<()> {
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
    let root = fstat(volume)?;
    let only_on_root_mismatch = context
        .and_then(|context| context.fs_group_change_policy.as_deref())
        == Some("OnRootMismatch");
    if only_on_root_mismatch && has_ownership(&root, group) {
        return Ok(());
    }
    // `walk` visits everything below the root.
    caravel_tree::walk(volume, |entry| apply_to_entry(entry, group))?;
    // The root is changed last, because `OnRootMismatch` takes a matching root as proof that the
    // rest is done.
    set_ownership(volume, group)
}

/// The permissions that the group must have.
fn required_mode(stat: &Stat) -> u32 {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => 0o2770,
        _ => 0o660,
    }
}

fn has_ownership(stat: &Stat, group: u32) -> bool {
    stat.st_gid == group && stat.st_mode & required_mode(stat) == required_mode(stat)
}

fn set_ownership(file: impl AsFd, group: u32) -> io::Result<()> {
    let stat = fstat(&file)?;
    if !has_ownership(&stat, group) {
        fchown(&file, None, Some(Gid::from_raw(group)))?;
        fchmod(
            &file,
            Mode::from_raw_mode(stat.st_mode | required_mode(&stat)),
        )?;
    }
    Ok(())
}

fn apply_to_entry(entry: &Entry<'_>, group: u32) -> io::Result<()> {
    if entry.is_mount() {
        return Ok(());
    }
    if !matches!(
        entry.file_type(),
        FileType::RegularFile | FileType::Directory
    ) {
        // For symlinks, sockets and devices, change only the group, without opening them.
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
        Ok(opened) => set_ownership(opened, group),
        // Fail instead of skipping the file. Otherwise the root would get the group, and
        // `OnRootMismatch` would never visit the file again.
        Err(errno) if is_outage(errno) => Err(errno.into()),
        // The file was deleted or replaced meanwhile.
        Err(_) => Ok(()),
    }
}

/// Whether the error concerns the whole file server or this process, rather than a single file.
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
    fn every_file_gets_the_group_and_symlinks_are_not_followed() {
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
        // An unprivileged user may change a file's group to their own.
        let group = fs::metadata(dir.path()).unwrap().gid();
        let pod: Pod = serde_json::from_value(
            json!({"spec": {"containers": [], "securityContext": {"fsGroup": group}}}),
        )
        .unwrap();
        apply_to_volume(&File::open(&volume).unwrap(), &pod).unwrap();
        let mode = |path: &str| fs::metadata(dir.path().join(path)).unwrap().mode() & 0o7777;
        assert_eq!(mode("v") & 0o2770, 0o2770);
        assert_eq!(mode("v/a") & 0o2770, 0o2770);
        assert_eq!(mode("v/a/file") & 0o660, 0o660);
        assert_eq!(mode(&deep) & 0o2770, 0o2770);
        assert_eq!(mode("outside"), 0o600);
    }
}
