//! Completes the mounts that libcontainer cannot make: mounts over `/dev`, mount propagation, and
//! devices outside `/dev`.
//!
//! [`relocate_devices`] runs before libcontainer creates the container, and [`finish_mounts`] runs
//! afterwards. For a device that belongs at `/data/disk`:
//!
//! ```text
//! relocate_devices   renames the device to /dev/.device-0, and adds a placeholder at /data/disk
//! libcontainer       creates /dev/.device-0, and the mount point /data/disk
//! finish_mounts      mounts /dev/.device-0 at /data/disk, and deletes /dev/.device-0
//! ```
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use libcontainer::syscall::linux::{self, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use nix::errno::Errno;
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, setns};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use crate::container::oci;
use crate::host::inside;
use crate::spec::{ContainerSpec, Mount, Propagation};

const NO_CHANGE: MountAttr = MountAttr {
    attr_set: 0,
    attr_clr: 0,
    propagation: 0,
    userns_fd: 0,
};
const WHOLE_TREE: u32 = linux::AT_RECURSIVE;
const TOP_MOUNT_ONLY: u32 = 0;

/// Moves each device whose path is outside `/dev` to a temporary path inside `/dev`, because
/// libcontainer creates devices only there. A placeholder mount is added at each device's real
/// path. Returns the bind mounts from the temporary to the real paths, which [`finish_mounts`] must
/// make.
pub fn relocate_devices(spec: &mut ContainerSpec) -> Vec<Mount> {
    let outside_dev = spec
        .devices
        .iter_mut()
        .filter(|device| !device.target.starts_with("/dev"));
    let read_only = false;
    let mut device_mounts = Vec::new();
    for (index, device) in outside_dev.enumerate() {
        let temporary_path = format!("/dev/.device-{index}");
        let real_path = std::mem::replace(&mut device.target, temporary_path.into());
        spec.mounts
            .push(Mount::bind("/dev/null", &real_path, read_only));
        device_mounts.push(Mount::bind(&device.target, real_path, read_only));
    }
    device_mounts
}

/// Makes the mounts in the container `pid`. `devices` is the result of [`relocate_devices`]. Call
/// this between the container's creation and its start. A forked child does the work, since this
/// process must stay in its own mount namespace.
pub fn finish_mounts(pid: i32, spec: &ContainerSpec, devices: &[Mount]) -> io::Result<()> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    // A *late* mount is a volume in `/dev` that must wait until libcontainer has populated `/dev`.
    // Its source is a path on the node, so clone it before entering the container.
    let mut late = Vec::new();
    for mount in &spec.mounts {
        if oci::is_late(spec, mount) {
            late.push((clone_tree(mount)?, &*mount.target));
        }
    }
    // SAFETY: the shim has one thread.
    match unsafe { fork() }? {
        ForkResult::Child => {
            // The exit code tells the parent the error number.
            let code = match inside_container(&namespace, &late, devices, &spec.mounts) {
                Ok(()) => 0,
                Err(error) => error.raw_os_error().unwrap_or(libc::EINVAL),
            };
            // SAFETY: ends the child without running the shim's destructors.
            unsafe { libc::_exit(code) }
        }
        ForkResult::Parent { child } => match waitpid(child, None)? {
            WaitStatus::Exited(_, 0) => Ok(()),
            WaitStatus::Exited(_, code) => Err(io::Error::from_raw_os_error(code)),
            other => Err(io::Error::other(format!("{other:?}"))),
        },
    }
}

/// Clones the mounts at `mount.source` into a detached tree, and applies the restrictions of
/// `mount`, such as read-only.
fn clone_tree(mount: &Mount) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | linux::AT_RECURSIVE;
    let tree = create_syscall()
        .open_tree(libc::AT_FDCWD, mount.source.to_str(), flags)
        .map_err(io::Error::other)?;
    if mount.propagation != Propagation::Bidirectional {
        let slave = MountAttr {
            propagation: libc::MS_SLAVE,
            ..NO_CHANGE
        };
        change_tree(&tree, &slave, WHOLE_TREE)?;
    }
    for option in &mount.options {
        if let Some(attribute) = super::idmap::restriction(option) {
            add_attribute(&tree, attribute, TOP_MOUNT_ONLY)?;
        }
    }
    if mount.recursive_read_only {
        add_attribute(&tree, linux::MOUNT_ATTR_RDONLY, WHOLE_TREE)?;
    } else if mount.read_only {
        add_attribute(&tree, linux::MOUNT_ATTR_RDONLY, TOP_MOUNT_ONLY)?;
    }
    Ok(tree)
}

fn add_attribute(tree: &OwnedFd, attribute: u64, extent: u32) -> io::Result<()> {
    let change = MountAttr {
        attr_set: attribute,
        ..NO_CHANGE
    };
    change_tree(tree, &change, extent)
}

/// Calls `mount_setattr`. `extent` is `WHOLE_TREE` or `TOP_MOUNT_ONLY`.
fn change_tree(tree: &OwnedFd, change: &MountAttr, extent: u32) -> io::Result<()> {
    let flags = linux::AT_EMPTY_PATH | extent;
    create_syscall()
        .mount_setattr(
            tree.as_fd(),
            Path::new(""),
            flags,
            change,
            size_of::<MountAttr>(),
        )
        .map_err(io::Error::other)
}

/// Runs in the forked child. Enters the container's mount namespace, attaches the devices and the
/// late mounts, and sets the propagation of all mounts.
fn inside_container(
    namespace: &File,
    late: &[(OwnedFd, &Path)],
    devices: &[Mount],
    mounts: &[Mount],
) -> io::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWNS)?;
    // libcontainer creates the symlink to `/proc/kcore` at `/dev/kcore`, but runc creates it at
    // `/dev/core`. Follow runc.
    let _ = caravel_host::files::rename("/dev/kcore", "/dev/core");
    let attach = |tree: &OwnedFd, target: &Path| {
        let target = inside::open_nofollow(Path::new("/"), target)?;
        let flags = linux::MOVE_MOUNT_F_EMPTY_PATH | linux::MOVE_MOUNT_T_EMPTY_PATH;
        let moved = create_syscall().move_mount(tree.as_fd(), None, target.as_fd(), None, flags);
        moved.map_err(|_| io::Error::last_os_error())
    };
    for device in devices {
        attach(&clone_tree(device)?, &device.target)?;
        std::fs::remove_file(&device.source)?;
    }
    for (tree, target) in late {
        attach(tree, target)?;
    }
    Ok(set_propagation(mounts)?)
}

/// Reduces the propagation of each mount to what the pod asked for. A `Bidirectional` mount stays
/// as it is.
fn set_propagation(mounts: &[Mount]) -> nix::Result<()> {
    for outer in mounts {
        let mut flags = match outer.propagation {
            Propagation::Private => MsFlags::MS_PRIVATE,
            Propagation::HostToContainer => MsFlags::MS_SLAVE,
            Propagation::Bidirectional => continue,
        };
        // Do not apply the flags recursively if an inner mount needs a different propagation. Once
        // propagation from the host is cut, it cannot be restored. For example, a private `/a` must
        // not make a `HostToContainer` mount at `/a/b` private.
        let needs_other_propagation = |inner: &Mount| {
            inner.target.starts_with(&outer.target)
                && inner.propagation != Propagation::Private
                && inner.propagation != outer.propagation
        };
        if !mounts.iter().any(needs_other_propagation) {
            flags |= MsFlags::MS_REC;
        }
        // A change of propagation has no source, file system type or data.
        let unused: Option<&str> = None;
        match nix::mount::mount(unused, &outer.target, unused, flags, unused) {
            // The target is hidden by a later mount.
            Err(Errno::EINVAL | Errno::ENOENT) => {}
            other => other?,
        }
    }
    Ok(())
}
