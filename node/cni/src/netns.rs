//! Mounts pods' network namespaces under `/run/netns`, where the agents of CNI plugins and of
//! service meshes expect them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{NSFS_MAGIC, statfs};

pub const DIRECTORY: &str = "/run/netns";
/// An unused argument of `mount`. A plain `None` would leave its type open.
const NONE: Option<&str> = None;

/// Makes the directory a shared mount point. Otherwise, a later `ip netns add` would make it one by
/// bind-mounting the directory over itself, which would hide the pods' mounts.
pub fn prepare(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let make_shared = || {
        mount(
            NONE,
            directory,
            NONE,
            MsFlags::MS_SHARED | MsFlags::MS_REC,
            NONE,
        )
    };
    let first_attempt = make_shared();
    // EINVAL means that the directory is not a mount point yet. A bind mount makes it one.
    if first_attempt == Err(Errno::EINVAL) {
        mount(
            Some(directory),
            directory,
            NONE,
            MsFlags::MS_BIND | MsFlags::MS_REC,
            NONE,
        )?;
    }
    Ok(make_shared()?)
}

/// Returns a name in containerd's format, `cni-` and a UUID. `id` must have at least 32 hex digits.
pub(crate) fn name(id: &str) -> String {
    format!(
        "cni-{}-{}-{}-{}-{}",
        &id[..8],
        &id[8..12],
        &id[12..16],
        &id[16..20],
        &id[20..32]
    )
}

pub(crate) fn bind(namespace: &Path, target: &Path) -> io::Result<()> {
    File::create(target)?;
    Ok(mount(
        Some(namespace),
        target,
        NONE,
        MsFlags::MS_BIND,
        NONE,
    )?)
}

/// Whether a namespace is mounted at `path`.
pub(crate) fn exists(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC)
}

pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    let Some(first) = identity(one) else {
        return false;
    };
    identity(other) == Some(first)
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    // Several mounts may be stacked on the path. The call fails once none is left.
    while umount2(path, MntFlags::MNT_DETACH).is_ok() {}
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
