//! What libcontainer leaves undone of a container's mounts: the image's volumes, and each mount's propagation.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use crate::inside;
use crate::spec::{ContainerSpec, Mount, Propagation};

/// Under a read-only root each `VOLUME` is bound onto itself, and so stays a writable part of the container's layer.
pub fn with_image_volumes(spec: &ContainerSpec, rootfs: &Path) -> io::Result<ContainerSpec> {
    let mut whole = spec.clone();
    for volume in &spec.writable {
        let volume = Path::new("/").join(volume);
        if spec
            .mounts
            .iter()
            .any(|mount| volume.starts_with(&mount.target))
        {
            continue;
        }
        match inside::make_directory(rootfs, &volume) {
            // Images that call a file a volume run elsewhere, too.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotADirectory | io::ErrorKind::NotFound
                ) =>
            {
                continue;
            }
            other => other?,
        }
        let source = inside::resolve(rootfs, &volume)?;
        if spec.security.read_only_root && source != rootfs.canonicalize()? {
            whole.mounts.push(Mount::bind(source, volume, false));
        }
    }
    Ok(whole)
}

/// To be called between the container's creation and its start. A child does it, since the shim must stay in its own namespace.
pub fn set_propagation(pid: i32, mounts: &[Mount]) -> io::Result<()> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    // SAFETY: the shim has one thread.
    match unsafe { fork() }? {
        ForkResult::Child => {
            let code = change(&namespace, mounts)
                .err()
                .map_or(0, |errno| errno as i32);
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

fn change(namespace: &File, mounts: &[Mount]) -> nix::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWNS)?;
    for outer in mounts {
        let mut flags = match outer.propagation {
            Propagation::Private => MsFlags::MS_PRIVATE,
            Propagation::HostToContainer => MsFlags::MS_SLAVE,
            Propagation::Bidirectional => continue,
        };
        // A mount that was cut off from the machine cannot be joined to it again.
        let must_stay = |inner: &Mount| {
            inner.target.starts_with(&outer.target)
                && ![Propagation::Private, outer.propagation].contains(&inner.propagation)
        };
        flags.set(MsFlags::MS_REC, !mounts.iter().any(must_stay));
        match mount(
            None::<&str>,
            &outer.target,
            None::<&str>,
            flags,
            None::<&str>,
        ) {
            // Hidden by a later mount.
            Err(Errno::EINVAL | Errno::ENOENT) => {}
            other => other?,
        }
    }
    Ok(())
}
