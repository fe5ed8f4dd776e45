//! Checks that the node and each running container can read a remote volume.
//!
//! A *client* is the FUSE process or kernel NFS mount that connects a volume to its file server. A
//! mount is *stale* if the server has invalidated it. Reading then fails with `ESTALE`, with
//! `ENOENT` (its directory was deleted), or with `ESHUTDOWN` (Ceph has blocklisted the client).
//!
//! The node replaces the client of a stale mount. A running container still uses the old client, so
//! each container is checked through its own root directory.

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
        states.map(|(mount, container)| mount_state(report.volume, *container, mount.is_sub_path));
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
/// container. If the node's own mount is stale, the container's is lost. Otherwise it depends on
/// whether the container sees the same device as the node:
///
/// ```text
/// device      read in the container   whole volume   subPath
/// different   fails                   Lost           Lost
/// different   works, on NFS           Lost           Readable
/// different   works, not on NFS       Readable       Readable
/// same        is stale                Lost           Failing
/// same        fails otherwise         Failing        Failing
/// same        works                   Readable       Readable
/// ```
///
/// An unknown device counts as the same.
fn mount_state(on_node: Access, in_container: Access, is_sub_path: bool) -> MountState {
    let devices = on_node.device.zip(in_container.device);
    let is_different_device = devices.is_some_and(|(node, container)| node != container);
    // A different device that fails is an old mount, whose client the node has replaced.
    let is_failing_old_mount = is_different_device && in_container.error.is_some();
    // A different device that works was mounted by the container itself, unless it is NFS. An old
    // NFS mount may start to work again. It must not stay in use, because the node could not
    // discard its pending writes when another node takes over the volume.
    let is_working_old_nfs = is_different_device && in_container.is_nfs;
    // A subPath can be stale or on a different NFS device without being lost: its file may have
    // been deleted, or it may be a nested NFS export.
    let is_stale_or_old_nfs = in_container.is_stale() || is_working_old_nfs;
    let is_lost = is_failing_old_mount || (is_stale_or_old_nfs && !is_sub_path);
    if is_lost || on_node.is_stale() {
        return MountState::Lost;
    }
    in_container
        .error
        .map_or(MountState::Readable, MountState::Failing)
}

#[cfg(test)]
mod tests {
    use nix::libc::{EIO, ENOENT, ENOTCONN, ESHUTDOWN, ESTALE};

    use super::MountState::{Failing, Lost, Readable};
    use super::*;

    /// The devices of the node's current mount, and of two file systems that differ from it.
    const CURRENT: Option<u64> = Some(1);
    const DIFFERENT: Option<u64> = Some(2);
    const DIFFERENT_NFS: Option<u64> = Some(9);
    const UNKNOWN: Option<u64> = None;

    fn works(device: Option<u64>) -> Access {
        Access {
            device,
            error: None,
            is_nfs: device == DIFFERENT_NFS,
        }
    }

    fn fails(device: Option<u64>, errno: i32) -> Access {
        Access {
            device,
            error: Some(errno),
            is_nfs: false,
        }
    }

    #[test]
    fn a_mount_that_fails_on_the_node_too_is_lost_only_if_it_is_stale() {
        // The columns are the result of both reads, whether it is a subPath, and the state.
        for (access, is_sub_path, expected) in [
            // Ceph has blocklisted the client.
            (fails(CURRENT, ESHUTDOWN), true, Lost),
            // The NFS export is stale.
            (fails(UNKNOWN, ESTALE), false, Lost),
            // The volume's directory was deleted.
            (fails(CURRENT, ENOENT), false, Lost),
            // The servers are unreachable.
            (fails(CURRENT, ENOTCONN), false, Failing(ENOTCONN)),
            // A request on a soft NFS mount has timed out.
            (fails(CURRENT, EIO), false, Failing(EIO)),
        ] {
            let state = mount_state(access, access, is_sub_path);
            assert_eq!(state, expected, "{access:?}");
        }
    }

    #[test]
    fn a_mount_that_works_on_the_node_is_lost_if_the_container_has_an_old_one() {
        // The columns are the container's result, whether it is a subPath, and the state.
        for (in_container, is_sub_path, expected) in [
            (works(CURRENT), false, Readable),
            // The container has changed its root directory, so the probe cannot find the mount.
            (works(UNKNOWN), false, Readable),
            // The container still uses a client that was replaced.
            (fails(DIFFERENT, ENOTCONN), false, Lost),
            (fails(DIFFERENT, ENOTCONN), true, Lost),
            // The container still uses an old NFS mount, which is stale or works again.
            (fails(UNKNOWN, ESTALE), false, Lost),
            (works(DIFFERENT_NFS), false, Lost),
            // The container has mounted something over the volume.
            (works(DIFFERENT), false, Readable),
            // The subPath is a nested NFS export.
            (works(DIFFERENT_NFS), true, Readable),
            // The subPath's file was deleted.
            (fails(CURRENT, ESTALE), true, Failing(ESTALE)),
        ] {
            let state = mount_state(works(CURRENT), in_container, is_sub_path);
            assert_eq!(state, expected, "{in_container:?}, subPath: {is_sub_path}");
        }
    }
}
