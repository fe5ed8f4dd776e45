//! Checks that the node and each running container can read a remote volume.
//!
//! A *client* is the FUSE process or kernel NFS mount that connects a volume to its file server. If
//! the server invalidates the mount (it is *stale*), the node replaces the client. A running
//! container still uses the old client, so each container is checked through its own root
//! directory.

use std::io;
use std::path::{Path, PathBuf};

use crate::files::space::Space;
use crate::mounts::mounter::Mounter;
use crate::remote::probe::{self, Access, RootedPath};

/// A running container's mount of a volume.
#[derive(Clone, Debug)]
pub struct ContainerMount {
    pub pid: i32,
    /// The path inside the container.
    pub path: PathBuf,
    pub is_sub_path: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountState {
    /// No error is known.
    Readable,
    /// Reading fails with this errno. The mount may recover, for example when its servers return.
    Failing(i32),
    /// The mount's client is dead, stale or replaced. Only a new mount can fix that.
    Lost,
}

#[derive(Debug)]
pub struct Health {
    /// The volume's capacity and usage, or the error of reading it from the node.
    pub space: io::Result<Space>,
    /// The state of each container's mount, in the order given to [`check`]. The list is shorter if
    /// the last mounts were not checked.
    pub mounts: Vec<MountState>,
}

/// Returns `None` for a volume that is not remote. Blocks for at most [`probe::TIMEOUT`].
pub fn check(volume: &Path, mounts: &[ContainerMount], mounter: &dyn Mounter) -> Option<Health> {
    if crate::remote::shared::has_lost_client(volume, mounter) {
        return Some(Health {
            space: Err(io::Error::other("its client has exited")),
            mounts: vec![MountState::Lost; mounts.len()],
        });
    }
    let paths = Vec::from_iter(mounts.iter().map(|mount| RootedPath {
        root: format!("/proc/{}/root", mount.pid).into(),
        path: mount.path.clone(),
    }));
    let report = match probe::read(volume, &paths, probe::TIMEOUT, mounter) {
        Ok(Some(report)) => report,
        // The volume is not remote.
        Ok(None) => return None,
        Err(error) => {
            return Some(Health {
                space: Err(error),
                mounts: Vec::new(),
            });
        }
    };
    // The report has one result for each of `paths`, in the same order.
    let states = mounts.iter().zip(&report.places);
    let states =
        states.map(|(mount, container)| state(report.volume, *container, mount.is_sub_path));
    let space = match report.volume.error {
        Some(errno) => Err(errno),
        None => report.space,
    };
    Some(Health {
        space: space.map_err(io::Error::from_raw_os_error),
        mounts: states.collect(),
    })
}

/// Classifies a container's mount from the results of reading the volume on the node and in the
/// container. Different device numbers mean that the container sees another file system than the
/// node's current mount.
fn state(volume: Access, container: Access, is_sub_path: bool) -> MountState {
    let devices = volume.device.zip(container.device);
    let is_other_device = devices.is_some_and(|(current, in_container)| current != in_container);
    // Another file system that fails is an old mount, whose client the node has replaced.
    let is_failing_old_mount = is_other_device && container.error.is_some();
    // Another file system that works was mounted by the container itself, unless it is NFS. An old
    // NFS mount may start to work again, and the node could then no longer cut off its writes.
    let is_working_old_nfs = is_other_device && container.is_nfs;
    // A subPath can be stale or on another NFS device without being lost: its file may have been
    // deleted, or it may be a nested NFS export.
    let is_stale_or_old_nfs = container.is_stale() || is_working_old_nfs;
    let is_lost = is_failing_old_mount || (is_stale_or_old_nfs && !is_sub_path);
    if is_lost || volume.is_stale() {
        return MountState::Lost;
    }
    container
        .error
        .map_or(MountState::Readable, MountState::Failing)
}

#[cfg(test)]
mod tests {
    use nix::libc::{EIO, ENOENT, ENOTCONN, ESHUTDOWN, ESTALE};

    use super::MountState::{Failing, Lost, Readable};
    use super::*;

    const NFS_DEVICE: u64 = 9;

    #[test]
    fn a_mount_is_lost_only_if_waiting_cannot_help() {
        let access = |device, error| Access {
            device: Some(device).filter(|device| *device != 0),
            error: Some(error).filter(|error| *error != 0),
            is_nfs: device == NFS_DEVICE,
        };
        // `volume` and `container` are the results of reading on the node and in the container.
        // Each is `(device number, errno)`, where 0 means none.
        for (case, volume, container, is_sub_path, expected) in [
            ("healthy", (1, 0), (1, 0), false, Readable),
            ("chroot", (1, 0), (0, 0), false, Readable),
            (
                "blocklisted by Ceph",
                (1, ESHUTDOWN),
                (1, ESHUTDOWN),
                true,
                Lost,
            ),
            ("stale export", (0, ESTALE), (0, ESTALE), false, Lost),
            ("deleted", (1, ENOENT), (1, ENOENT), false, Lost),
            (
                "outage",
                (1, ENOTCONN),
                (1, ENOTCONN),
                false,
                Failing(ENOTCONN),
            ),
            ("soft NFS", (1, EIO), (1, EIO), false, Failing(EIO)),
            ("old client", (2, 0), (1, ENOTCONN), false, Lost),
            ("old subPath", (2, 0), (1, ENOTCONN), true, Lost),
            ("old NFS mount", (2, 0), (0, ESTALE), false, Lost),
            ("aborted NFS mount", (2, 0), (NFS_DEVICE, 0), false, Lost),
            ("mounted over", (2, 0), (1, 0), false, Readable),
            ("nested export", (2, 0), (NFS_DEVICE, 0), true, Readable),
            (
                "deleted subPath",
                (1, 0),
                (1, ESTALE),
                true,
                Failing(ESTALE),
            ),
        ] {
            let volume = access(volume.0, volume.1);
            let container = access(container.0, container.1);
            assert_eq!(state(volume, container, is_sub_path), expected, "{case}");
        }
    }
}
