//! Runs the Caravel binary from a read-only mount, as runc does with its own binary.
//!
//! A container's process starts as a fork of this binary, which runs as the container's supervisor
//! (its shim) or as an exec helper. Until the fork executes the container's command, its
//! `/proc/self/exe` is the node's binary. Without the read-only mount, a container's root user
//! could open that path, and change the binary's mode or contents.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use libcontainer::syscall::linux::{AT_EMPTY_PATH, MOUNT_ATTR_RDONLY, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use tokio::process::Command;

/// A detached read-only mount of the program's directory. Mounting the directory rather than the
/// file has two advantages: the process keeps its name, and the binary is still found after an
/// upgrade has replaced it.
static DIRECTORY: OnceLock<OwnedFd> = OnceLock::new();

pub fn command(program: &Path) -> Command {
    let path = read_only(program).unwrap_or_else(|error| {
        tracing::warn!(%error, "the binary is not run from a read-only mount");
        program.to_owned()
    });
    let mut command = Command::new(path);
    command.arg0(program);
    command
}

fn read_only(program: &Path) -> io::Result<PathBuf> {
    let program = program.canonicalize()?;
    let (Some(parent), Some(name)) = (program.parent(), program.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let directory = match DIRECTORY.get() {
        Some(directory) => directory,
        None => {
            let mounted = mount(parent).map_err(io::Error::other)?;
            DIRECTORY.get_or_init(|| mounted)
        }
    };
    let path = Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name);
    let (mounted_file, original) = (path.metadata()?, program.metadata()?);
    if (mounted_file.dev(), mounted_file.ino()) != (original.dev(), original.ino()) {
        return Err(io::Error::other(
            "it is a mount point, or its directory was replaced",
        ));
    }
    Ok(path)
}

fn mount(directory: &Path) -> Result<OwnedFd, libcontainer::syscall::SyscallError> {
    let kernel = create_syscall();
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    let tree = kernel.open_tree(libc::AT_FDCWD, directory.to_str(), flags)?;
    let attributes = MountAttr {
        attr_set: MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: libc::MS_PRIVATE,
        userns_fd: 0,
    };
    let size = size_of::<MountAttr>();
    kernel.mount_setattr(
        tree.as_fd(),
        Path::new(""),
        AT_EMPTY_PATH,
        &attributes,
        size,
    )?;
    Ok(tree)
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn the_process_cannot_write_its_own_binary() {
        if caravel_support::skip::without_root() {
            return;
        }
        let mut command = super::command("/bin/sh".as_ref());
        let script = "test -x /proc/$$/exe && ! test -w /proc/$$/exe && echo $0";
        let output = command.args(["-c", script]).output().await.unwrap();
        assert_eq!(output.stdout, b"/bin/sh\n");
    }
}
