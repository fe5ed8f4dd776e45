//! Tears down a Pod's volumes. It never deletes the files of a mounted file system: everything is
//! unmounted first, and nothing is deleted while a mount remains.

use std::io;
use std::path::{Path, PathBuf};

use crate::deadline::{self, Operation};
use crate::error::{Cause, io as failed};
use crate::mounts::mounter::{Mounter, may_block};
use crate::sources::raw_block::release_devices;

/// Unmounts everything below the Pod's directory, then deletes the directory. A missing directory
/// is not an error. Returns the mount points whose unmount timed out, and whose file systems are
/// still flushing in the background.
///
/// # Errors
/// Something cannot be unmounted or deleted. The caller should retry later.
pub fn teardown(pod_dir: &Path, mounter: &dyn Mounter) -> io::Result<Vec<PathBuf>> {
    release_devices(pod_dir, mounter).map_err(io::Error::other)?;
    let mut blocked = Vec::new();
    for mounted in mounter.mount_points_below(pod_dir)? {
        // Unmounting can block if the node did not create the volume itself, as with NFS. Only such
        // a volume needs a deadline.
        if !may_block(&mounted) {
            mounter.unmount(&mounted)?;
            continue;
        }
        let target = mounted.clone();
        let work = move |mounter: &dyn Mounter| {
            (mounter.unmount_external(&target)).map_err(failed("unmount", &target))
        };
        match mounter.with_deadline(Operation::Unmount, &mounted, Box::new(work)) {
            Ok(()) => {}
            // The deadline has passed. But a lazy unmount removes the mount from the mount table
            // before it waits for the file system, so the directory can still be deleted.
            Err(Cause::Blocked) => blocked.push(mounted),
            Err(cause) => return Err(io::Error::other(cause)),
        }
    }
    // Mounts for this pod may still be running in the background.
    deadline::cancel_below(pod_dir);
    if let Some(left) = mounter.mount_points_below(pod_dir)?.first() {
        return Err(io::Error::other(format!(
            "{} is still mounted",
            left.display()
        )));
    }
    caravel_tree::remove(pod_dir).map(|()| blocked)
}
