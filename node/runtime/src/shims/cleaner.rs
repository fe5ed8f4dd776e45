//! Removes everything that a container left behind: processes, mounts, cgroup and files.

use std::io;
use std::path::Path;

use crate::container::external::ExternalRuntime;
use crate::disk::paths::{self, Paths, read_json};
use crate::host::cgroup::Hierarchy;
use crate::shim::ShimInputs;
use crate::state::Process;

/// Kills the container and removes its files. This blocks the calling thread.
pub(super) fn remove_container(paths: &Paths, hierarchy: &Hierarchy, id: &str) -> io::Result<()> {
    let state_dir = paths.container(id);
    // This lock keeps new execs from starting in the container.
    let _no_execs = crate::shims::removal::begin(&state_dir);
    let shim_inputs: Option<ShimInputs> =
        read_json(&state_dir.join(paths::SHIM_INPUTS)).unwrap_or(None);
    let shim: Option<Process> = read_json(&state_dir.join(paths::SHIM_PID)).unwrap_or(None);
    if let Some(shim) = shim {
        shim.signal(libc::SIGKILL)?;
    }
    if let Some(shim_inputs) = shim_inputs {
        // Continue after an error, because a broken or uninstalled external OCI runtime must not
        // keep a pod from being deleted.
        if let Some(runtime) = ExternalRuntime::of(&shim_inputs.sandbox, &state_dir)
            && let Err(error) = runtime.delete()
        {
            tracing::debug!(
                error,
                id,
                "the external runtime did not delete the container"
            );
        }
        hierarchy.remove(&shim_inputs.group)?;
    }
    unmount_all(&state_dir.join(paths::ROOTFS))?;
    unmount_volumes(&paths.layer(id))?;
    // The directory of the writable layer also holds a record of the container's run. Remove it
    // before the state directory. A record without a state directory would look like a container
    // from before a reboot.
    remove(&paths.layer(id))?;
    remove(&state_dir)
}

/// Removes a directory tree, and succeeds if it does not exist.
pub(super) fn remove(directory: &Path) -> io::Result<()> {
    match caravel_tree::remove(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io::Error::new(
            error.kind(),
            format!("{}: {error}", directory.display()),
        )),
        _ => Ok(()),
    }
}

pub(super) fn unmount_volumes(layer: &Path) -> io::Result<()> {
    let volumes = layer.join(paths::VOLUMES);
    if volumes.exists() {
        unmount_all(&volumes)
    } else {
        Ok(())
    }
}

/// Unmounts `path` repeatedly, until nothing is mounted there.
pub(super) fn unmount_all(path: &Path) -> io::Result<()> {
    use nix::errno::Errno;
    loop {
        match nix::mount::umount2(path, nix::mount::MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        }
    }
}
