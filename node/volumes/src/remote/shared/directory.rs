//! Creates and deletes volumes' directories on a *share*, a remote file system with one directory
//! for each volume. Each operation runs in the background, and the caller polls for the result.
//!
//! Each operation mounts the share through its own *client*: a FUSE process or a kernel NFS mount.
//! A client keeps its mount point in a local directory, which is called the client's *home*.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use caravel_api::csi::digest;
use caravel_pod::shared_fs::{Engine, Share};
use rustix::fs::{Mode, OFlags, fchmod, fsync, mkdirat};
use rustix::io::Errno;

use super::{Secret, abort_client, connect, open_directory, stop_client};
use crate::deadline::{self, Operation};
use crate::error::{Cause, io as failed};
use crate::mounts::mounter::Mounter;

/// The path, relative to the kubelet's directory, that holds the clients' homes as
/// `<queue>/<volume>`. Each share has two queues: one for creations and one for deletions.
const QUEUES: &str = "plugins/caravel.io~shared-fs";
/// The most changes of one queue that run at a time. [`deadline::poll`] applies this limit to the
/// homes that have the same parent directory.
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
    mut share: Share,
    secret: Secret,
    kubelet_dir: &Path,
    cgroup_parent: String,
    mounter: Arc<dyn Mounter>,
) -> Result<(), Cause> {
    if share.engine == Engine::Nfs {
        // A change takes no file lock, so any node can make it, also one without `rpc.statd`.
        share.options.push("nolock".to_owned());
    }
    let queue = digest(&[&format!("{change:?} {:?}", share.servers), &share.path]);
    let home = kubelet_dir.join(QUEUES).join(queue).join(&share.directory);
    let operation_path = home.clone();
    let connect_and_change = move || {
        let root = connect(&share, &secret, &home, &cgroup_parent, &*mounter);
        let change_result = root.and_then(|root| match change {
            Change::Create => create_directory(&root, &share),
            Change::Delete => delete_directory(&root, &share),
        });
        // Stop the client even if the change has failed, and abort it if it does not stop.
        let stop_result = stop_client(&home, &*mounter);
        if stop_result.is_err() {
            abort_client(&home, &*mounter)?;
        }
        change_result?;
        stop_result
    };
    deadline::poll(
        Operation::ShareDirectory,
        &operation_path,
        CLIENTS_PER_QUEUE,
        connect_and_change,
    )
}

/// Stops the clients that a previous run of the daemon left behind. Nothing is lost, since the
/// provisioner repeats its requests.
pub fn clean_up(kubelet_dir: &Path, mounter: &Arc<dyn Mounter>) {
    for queue in children(kubelet_dir.join(QUEUES)) {
        for home in children(queue) {
            let (operation_path, mounter) = (home.clone(), mounter.clone());
            let abort = move || abort_client(&home, &*mounter);
            let completion = deadline::detached(Operation::ShareDirectory, &operation_path, abort);
            // Do not wait for the result. The abort continues on its own thread.
            drop(completion);
        }
    }
}

/// Lists the paths in a directory. Errors are ignored.
fn children(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.filter_map(Result::ok).map(|entry| entry.path())
}

/// Creates the volume's directory. `root` is the open root directory of the share.
fn create_directory(root: &File, share: &Share) -> Result<(), Cause> {
    let create_error = |errno: Errno| failed("create", &remote_path(share))(errno.into());
    // Make the directory world-writable, like a local-path volume, because a container may run as
    // any user.
    let mode = Mode::from_raw_mode(0o777);
    match mkdirat(root, &share.directory, mode) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(errno) => return Err(create_error(errno)),
    }
    fchmod(open_directory(root, share, OFlags::RDONLY)?, mode).map_err(create_error)?;
    fsync(root).map_err(create_error)
}

fn delete_directory(root: &File, share: &Share) -> Result<(), Cause> {
    let removed = caravel_tree::remove_at(root, share.directory.as_ref());
    removed.map_err(failed("delete", &remote_path(share)))
}

/// The path of the volume's directory on the share's server, for error messages.
fn remote_path(share: &Share) -> PathBuf {
    Path::new(&share.path).join(&share.directory)
}
