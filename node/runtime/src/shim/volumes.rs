//! Completes the mounts that libcontainer cannot make: mounts over `/dev`, mount propagation, and devices outside `/dev`.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use libcontainer::syscall::linux::{self, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use crate::container::oci;
use crate::host::inside;
use crate::spec::{ContainerSpec, Mount, Propagation};

/// Moves each device whose path is outside `/dev` to a temporary path inside `/dev`, because
/// libcontainer creates devices only there. A placeholder mount is added at each device's real
/// path. Returns the bind mounts from the temporary to the real paths, which [`finish_mounts`] must
/// make.
pub fn relocate_devices(spec: &mut ContainerSpec) -> Vec<Mount> {
    let outside = spec
        .devices
        .iter_mut()
        .filter(|device| !device.target.starts_with("/dev"));
    let mut moves = Vec::new();
    for (index, device) in outside.enumerate() {
        let target = std::mem::replace(&mut device.target, format!("/dev/.device-{index}").into());
        spec.mounts.push(Mount::bind("/dev/null", &target, false));
        moves.push(Mount::bind(&device.target, target, false));
    }
    moves
}

/// Makes the mounts in the container `pid`. Call this between the container's creation and its
/// start. A forked child does the work, since this process must stay in its own mount namespace.
pub fn finish_mounts(pid: i32, spec: &ContainerSpec, devices: &[Mount]) -> io::Result<()> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    // *Late* mounts are the volumes in `/dev`, which had to wait until libcontainer had populated
    // `/dev`.
    let late = spec.mounts.iter().filter(|mount| oci::is_late(spec, mount));
    let late = late.map(|mount| Ok((detached(mount)?, &*mount.target)));
    let late = late.collect::<io::Result<Vec<_>>>()?;
    // SAFETY: the shim has one thread.
    match unsafe { fork() }? {
        ForkResult::Child => {
            let code = inside_container(&namespace, &late, devices, &spec.mounts)
                .err()
                .map_or(0, |error| error.raw_os_error().unwrap_or(libc::EINVAL));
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
fn detached(mount: &Mount) -> io::Result<OwnedFd> {
    let kernel = create_syscall();
    let recursive = linux::AT_RECURSIVE;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | recursive;
    let tree = kernel
        .open_tree(libc::AT_FDCWD, mount.source.to_str(), flags)
        .map_err(io::Error::other)?;
    // Sets attributes and a propagation type on the tree. `depth` is `recursive`, or 0 for only the
    // top mount.
    let set = |attr_set, propagation, depth| {
        let attributes = MountAttr {
            attr_set,
            attr_clr: 0,
            propagation,
            userns_fd: 0,
        };
        let (flags, size) = (linux::AT_EMPTY_PATH | depth, size_of::<MountAttr>());
        kernel
            .mount_setattr(tree.as_fd(), Path::new(""), flags, &attributes, size)
            .map_err(io::Error::other)
    };
    if mount.propagation != Propagation::Bidirectional {
        set(0, libc::MS_SLAVE, recursive)?;
    }
    for attribute in mount
        .options
        .iter()
        .filter_map(|option| super::idmap::restriction(option))
    {
        set(attribute, 0, 0)?;
    }
    if mount.read_only || mount.recursive_read_only {
        let depth = if mount.recursive_read_only {
            recursive
        } else {
            0
        };
        set(linux::MOUNT_ATTR_RDONLY, 0, depth)?;
    }
    Ok(tree)
}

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
        attach(&detached(device)?, &device.target)?;
        std::fs::remove_file(&device.source)?;
    }
    for (tree, target) in late {
        attach(tree, target)?;
    }
    Ok(set_propagation(mounts)?)
}

fn set_propagation(mounts: &[Mount]) -> nix::Result<()> {
    for outer in mounts {
        let mut flags = match outer.propagation {
            Propagation::Private => MsFlags::MS_PRIVATE,
            Propagation::HostToContainer => MsFlags::MS_SLAVE,
            Propagation::Bidirectional => continue,
        };
        // Do not apply the flags recursively if an inner mount needs a different propagation. Once
        // propagation from the host is cut, it cannot be restored.
        let needs_other_propagation = |inner: &Mount| {
            inner.target.starts_with(&outer.target)
                && ![Propagation::Private, outer.propagation].contains(&inner.propagation)
        };
        flags.set(MsFlags::MS_REC, !mounts.iter().any(needs_other_propagation));
        match mount(
            None::<&str>,
            &outer.target,
            None::<&str>,
            flags,
            None::<&str>,
        ) {
            // The target is hidden by a later mount.
            Err(Errno::EINVAL | Errno::ENOENT) => {}
            other => other?,
        }
    }
    Ok(())
}
