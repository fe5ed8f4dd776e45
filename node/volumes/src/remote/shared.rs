//! Mounts a pod's volumes on NFS, CephFS and GlusterFS (ADR 91).
//!
//! One remote file system, the *share*, holds a directory for each volume. A pod mounts each volume
//! through a *client*: a FUSE process or a kernel NFS mount. *Aborting* a client discards its
//! pending writes, so that none arrives after another node has taken over the volume. The pods of a
//! volume for one node all use the same client (`users.rs`). Otherwise each pod has its own.
//!
//! A pod reaches its client through a local directory, the *home*:
//!
//! ```text
//! <pod directory>/volumes/caravel.io~shared-fs/<volume>/   the home
//!     share/   the whole file system
//!     mount/   the target: a bind mount of the volume's directory, for the containers
//! ```
//!
//! Mounting never creates the volume's directory. Only the provisioner does, in [`directory`].

mod cgroup;
mod command;
pub mod directory;
mod fuse;
mod kernel;
mod nfs;
mod reset;
#[cfg(test)]
mod tests;
mod users;

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_pod::shared_fs::Share;
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;

use crate::error::{Cause, io as failed};
use crate::mounts::mounter::Mounter;
use crate::remote::probe;

pub use crate::remote::clients::{Clients, Secret};
pub use cgroup::cgroup;
pub use fuse::trim_log;

const HOMES: &str = "volumes/caravel.io~shared-fs";
const SHARE_MOUNT_POINT: &str = "share";
const TARGET: &str = "mount";
/// The timeout for checking whether a mount is *stale*, which means that the file server has
/// invalidated it. A container's start waits for this check.
const STALE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before a mount that looks stale is checked a second time. An NFS server that is
/// starting may reject valid file handles for a moment, and a needless abort would discard the
/// pending writes of all of the pod's containers.
const STALE_RECHECK_DELAY: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 5 });

/// Returns the mount point that the pod's containers use for the PersistentVolume.
pub fn target(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join(HOMES).join(volume).join(TARGET)
}

/// Returns the home that contains `target`, which is its parent directory.
pub(crate) fn home(target: &Path) -> &Path {
    target.parent().unwrap_or(target)
}

/// Whether `path` is the [`target`] of a shared volume.
pub fn is_target(path: &Path) -> bool {
    let home_dir = home(path);
    let homes_dir = home_dir.parent().unwrap_or(home_dir);
    path.ends_with(TARGET) && homes_dir.ends_with(HOMES)
}

/// Whether `path` is the target of a shared volume whose client has exited or was aborted.
pub(crate) fn has_lost_client(path: &Path, mounter: &dyn Mounter) -> bool {
    is_target(path) && !mounter.clients().is_live(home(path))
}

/// Whether the volume is mounted at `target` with a live client. This check never waits for the
/// file server, so it does not detect a stale mount.
pub fn is_usable(target: &Path, mounter: &dyn Mounter) -> bool {
    mounter.clients().is_live(home(target))
        && mounter.is_mounted(target).unwrap_or(false)
        && !is_unlinked(target, mounter)
}

/// Whether the kernel considers the source directory of the bind mount at `target` deleted.
fn is_unlinked(target: &Path, mounter: &dyn Mounter) -> bool {
    mounter.entry(target).is_some_and(|mount| mount.is_unlinked)
}

/// Aborts a running client whose mount is stale, so that [`mount`] replaces the client. A client
/// that does not respond is kept, because it may hold writes for a file server that will return.
///
/// # Errors
/// The mount is stale, and its client could not be aborted.
pub fn abort_if_stale(target: &Path, mounter: &dyn Mounter) -> Result<(), Cause> {
    let home = home(target);
    let read = |path: &Path| probe::read(path, &[], STALE_CHECK_TIMEOUT, mounter).transpose();
    let is_stale = || {
        // Probe the target or, if nothing is mounted there, the whole file system.
        let report = read(target).or_else(|| read(&home.join(SHARE_MOUNT_POINT)));
        matches!(report, Some(Ok(report)) if report.volume.is_stale())
    };
    if !is_stale() {
        return Ok(());
    }
    std::thread::sleep(STALE_RECHECK_DELAY);
    if !is_stale() {
        return Ok(());
    }
    let aborted = mounter.clients().abort(home);
    aborted.map_err(failed("abort", home))
}

/// Mounts the volume, in place of a broken mount if there is one. Blocks while the file servers do
/// not respond. The steps are:
///
/// 1. [`abort_if_stale`] aborts a client whose mount the file server has invalidated.
/// 2. `join` takes a live client from `neighbours`, the targets of other pods with this volume.
/// 3. `connect` reuses a live client, or starts a new one that mounts the share at `share/`.
/// 4. The volume's directory in the share is bind-mounted at `target`.
///
/// # Errors
/// The file system cannot be mounted, or lacks the volume's directory.
pub fn mount(
    share: &Share,
    secret: &Secret,
    target: &Path,
    neighbours: &[PathBuf],
    cgroup_parent: &str,
    mounter: &dyn Mounter,
) -> Result<(), Cause> {
    abort_if_stale(target, mounter)?;
    join(home(target), neighbours, mounter)?;
    let root = connect(share, secret, home(target), cgroup_parent, mounter)?;
    let directory = open_directory(&root, share, OFlags::PATH)?;
    // A bind mount with a deleted source cannot be bind-mounted into a container, so replace it.
    if is_unlinked(target, mounter) {
        detach(target, mounter).map_err(failed("unmount", target))?;
    }
    if !mounter
        .is_mounted(target)
        .map_err(failed("look up", target))?
    {
        fs::create_dir_all(target).map_err(failed("create", target))?;
    }
    mounter
        .bind(directory.as_fd(), target)
        .map_err(failed("bind", target))
}

/// Unmounts the volume. For the client's last user, this blocks until the client has flushed its
/// writes. Only then may another node mount the volume.
///
/// # Errors
/// The client may still write, so the caller must try again.
pub fn unmount(target: &Path, mounter: &dyn Mounter) -> Result<(), Cause> {
    stop_client(home(target), mounter)
}

/// Aborts the clients of a pod whose processes were sent SIGKILL. This works even if the node's
/// daemon and the file server are down. Other pods that use one of these clients lose it too.
///
/// # Errors
/// One of the clients could not be aborted, and may still write. The other clients were aborted.
pub fn abort(pod_dir: &Path, mounter: &dyn Mounter) -> io::Result<()> {
    let homes = match fs::read_dir(pod_dir.join(HOMES)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        homes => homes?,
    };
    // Abort every client before the first error is returned.
    let results = Vec::from_iter(homes.map(|home| mounter.clients().abort(&home?.path())));
    results.into_iter().collect()
}

/// Opens the root of the share through the client at `home`, and starts that client if needed.
fn connect(
    share: &Share,
    secret: &Secret,
    home: &Path,
    cgroup_parent: &str,
    mounter: &dyn Mounter,
) -> Result<File, Cause> {
    if !mounter.clients().is_live(home) {
        reset_home(home, mounter)?;
    }
    mounter
        .clients()
        .connect(share, secret, home, cgroup_parent)
}

/// Makes `own_home` a user of a neighbour's live and writable client, unless it has a live client.
fn join(own_home: &Path, neighbours: &[PathBuf], mounter: &dyn Mounter) -> Result<(), Cause> {
    let clients = mounter.clients();
    let can_join = |other: &&Path| {
        let mount = mounter.entry(&other.join(SHARE_MOUNT_POINT));
        clients.is_live(other) && !mount.is_some_and(|mount| mount.has("ro"))
    };
    let mut other_homes = neighbours.iter().map(PathBuf::as_path).map(home);
    let Some(other) = other_homes.find(can_join) else {
        return Ok(());
    };
    if clients.is_live(own_home) {
        return Ok(());
    }
    reset_home(own_home, mounter)?;
    let joined = clients.join(own_home, other);
    if joined.is_err() {
        // A home without a mount must not count as a user, or the last real user would not flush.
        abort_client(own_home, mounter)?;
    }
    joined.map_err(failed("share the mount in", other))
}

/// Cleans up after a dead client, if there was one, and creates an empty home.
fn reset_home(home: &Path, mounter: &dyn Mounter) -> Result<(), Cause> {
    abort_client(home, mounter)?;
    // Other users of the machine must not reach the other volumes on the share.
    let created = DirBuilder::new().recursive(true).mode(0o750).create(home);
    created.map_err(failed("create", home))
}

/// Opens the volume's directory in the share's `root`. A symlink is refused.
fn open_directory(root: &File, share: &Share, flags: OFlags) -> Result<OwnedFd, Cause> {
    let flags = flags | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let path = Path::new(&share.path).join(&share.directory);
    openat(root, &share.directory, flags, Mode::empty()).map_err(|errno| match errno {
        Errno::NOENT => Cause::NoPath(path.display().to_string()),
        _ => failed("open", &path)(errno.into()),
    })
}

/// Removes the home. Unless the client has other users, it is aborted first, so that its writes are
/// not flushed.
fn abort_client(home: &Path, mounter: &dyn Mounter) -> Result<(), Cause> {
    let clients = mounter.clients();
    if !clients.has_other_users(home) {
        clients.abort(home).map_err(failed("abort", home))?;
    }
    stop_client(home, mounter)
}

/// Unmounts the target, lets the client flush and exit, and removes its home.
fn stop_client(home: &Path, mounter: &dyn Mounter) -> Result<(), Cause> {
    detach(&home.join(TARGET), mounter)
        .and_then(|()| mounter.clients().disconnect(home))
        .and_then(|()| caravel_tree::remove(home))
        .map_err(failed("unmount", home))
}

/// Unmounts everything at or below `path`, and removes the directory. Removing the mount point also
/// detaches the mount's copies in other mount namespaces. Those copies would keep the client
/// running.
fn detach(path: &Path, mounter: &dyn Mounter) -> io::Result<()> {
    for mounted in mounter.mount_points_below(path)? {
        mounter.unmount_external(&mounted)?;
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
