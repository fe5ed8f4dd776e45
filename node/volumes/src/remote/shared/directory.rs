//! Creates and deletes volumes' directories on a *share*, a remote file system with one directory
//! for each volume. Each operation runs in the background, and the caller polls for the result.
//!
//! Each operation mounts the share through its own *client*: a FUSE process or a kernel NFS mount.
//! A client keeps its mount point in a local directory, which is called the client's *home*.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use caravel_api::csi::digest;
use caravel_pod::shared_fs::Share;
use rustix::fs::{Mode, OFlags, fchmod, fsync, mkdirat};
use rustix::io::Errno;

use super::{Secret, abort_client, connect, open_directory, stop_client};
use crate::deadline::{self, Operation};
use crate::error::{Cause, io as failed};
use crate::mounts::mounter::Mounter;

/// The path, relative to the kubelet's directory, that holds the clients' homes as
/// `<queue>/<volume>`. There is one queue for each share and kind of change. A queue runs at most
/// `CLIENTS_PER_QUEUE` clients at a time.
const QUEUES: &str = "plugins/caravel.io~shared-fs";
const CLIENTS_PER_QUEUE: usize = 4;

#[derive(Clone, Copy, Debug)]
pub enum Change {
    Create,
    Delete,
}

/// Starts the change in the background, or returns its result if it has finished.
///
/// # Errors
/// [`Cause::Blocked`] until the change has finished.
pub fn poll(
    change: Change,
    share: Share,
    secret: Secret,
    kubelet_dir: &Path,
    cgroup_parent: String,
    mounter: Arc<dyn Mounter>,
) -> Result<(), Cause> {
    let queue = digest(&[&format!("{change:?} {:?}", share.servers), &share.path]);
    let home = kubelet_dir.join(QUEUES).join(queue).join(&share.directory);
    deadline::poll(
        Operation::ShareDirectory,
        &home.clone(),
        CLIENTS_PER_QUEUE,
        move || {
            let root = connect(&share, &secret, &home, &cgroup_parent, &*mounter);
            let changed = root.and_then(|root| apply(change, &root, &share));
            let removed = stop_client(&home, &*mounter);
            if removed.is_err() {
                abort_client(&home, &*mounter)?;
            }
            changed.and(removed)
        },
    )
}

/// Stops the clients that a previous run of the daemon left behind. Nothing is lost, since the
/// provisioner repeats its requests.
pub fn clean_up(kubelet_dir: &Path, mounter: &Arc<dyn Mounter>) {
    let entries = |path| {
        fs::read_dir(path)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    for home in entries(kubelet_dir.join(QUEUES)).flat_map(entries) {
        let mounter = mounter.clone();
        drop(deadline::detached(
            Operation::ShareDirectory,
            &home.clone(),
            move || abort_client(&home, &*mounter),
        ));
    }
}

fn apply(change: Change, root: &File, share: &Share) -> Result<(), Cause> {
    let path = Path::new(&share.path).join(&share.directory);
    if matches!(change, Change::Delete) {
        return caravel_tree::remove_at(root, share.directory.as_ref())
            .map_err(failed("delete", &path));
    }
    // Make the directory world-writable, like a local-path volume, because a container may run as
    // any user.
    let mode = Mode::from_raw_mode(0o777);
    let created = match mkdirat(root, &share.directory, mode) {
        Ok(()) | Err(Errno::EXIST) => fchmod(open_directory(root, share, OFlags::RDONLY)?, mode),
        failure => failure,
    };
    created
        .and_then(|()| fsync(root))
        .map_err(|errno| failed("create", &path)(errno.into()))
}
