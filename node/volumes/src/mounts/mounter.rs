//! The [`Mounter`] trait, which covers the mount operations of volumes, and its implementation on
//! the kernel.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, CWD, StatVfsMountFlags, StatxAttributes, StatxFlags, statx};

use crate::deadline::{self, Operation};
use crate::error::Cause;
use crate::files::quota;
use crate::mounts::mount_table::{self, MountEntry, as_in_mount_table};
use crate::remote::clients::Clients;

/// The argument of [`Mounter::with_deadline`].
pub type Work = Box<dyn FnOnce(&dyn Mounter) -> Result<(), Cause> + Send>;

/// Mounts and unmounts. Both are idempotent.
pub trait Mounter: Send + Sync {
    /// Mounts a tmpfs of at most `bytes` at `target`. The default size is half of the node's
    /// memory.
    fn tmpfs(&self, target: &Path, bytes: Option<u64>) -> io::Result<()>;
    /// Bind-mounts the open file or directory `source` at `target`.
    fn bind(&self, source: BorrowedFd<'_>, target: &Path) -> io::Result<()>;
    /// Mounts any other file system at `target`.
    fn file_system(&self, file_system: &FileSystem, target: &Path) -> io::Result<()>;
    /// Lists the mount points at or below `top`, deepest first. The returned paths begin with `top`
    /// as given, even if `top` contains a symlink.
    fn mount_points_below(&self, top: &Path) -> io::Result<Vec<PathBuf>>;
    /// Unmounts the topmost mount at `target`.
    fn unmount(&self, target: &Path) -> io::Result<()>;
    /// Whether the directories that are created in `parent` can have project quotas.
    fn supports_quotas(&self, parent: &File) -> bool;
    /// Runs `work`, which may hang on a dead file server or disk. Fails with [`Cause::Blocked`] if
    /// the work takes too long. The work then keeps running, and a later call returns its result.
    fn with_deadline(&self, operation: Operation, path: &Path, work: Work) -> Result<(), Cause>;
    /// The interface that connects to shared file systems (NFS, CephFS and GlusterFS).
    fn clients(&self) -> &dyn Clients;

    /// The topmost mount at `target`, from the kernel's mount table. The default, `None`, is for
    /// the fake mounter of tests.
    fn entry(&self, _target: &Path) -> Option<MountEntry> {
        None
    }

    /// Adds `flags` to the flags of the bind mount at `target`. The default, which does nothing, is
    /// for the fake mounter.
    fn restrict(&self, _target: &Path, _flags: MsFlags) -> io::Result<()> {
        Ok(())
    }

    /// Like `unmount`, for a file system that may block while it flushes, such as NFS.
    fn unmount_external(&self, target: &Path) -> io::Result<()> {
        self.unmount(target)
    }

    /// Whether `target` is a mount point. This reads only the mount table, so it never waits for
    /// the file system.
    fn is_mounted(&self, target: &Path) -> io::Result<bool> {
        Ok(self
            .mount_points_below(target)?
            .iter()
            .any(|path| path == target))
    }
}

/// Whether `path` belongs to a volume whose storage may block. That is true of every volume type
/// except those that the node creates itself (`NODE_MANAGED`).
pub(crate) fn may_block(path: &Path) -> bool {
    const NODE_MANAGED: [&str; 5] = [
        "projected",
        "secret",
        "configmap",
        "downward-api",
        "empty-dir",
    ];
    let kind = path
        .parent()
        .and_then(|parent| parent.file_name()?.to_str());
    let kind = kind.and_then(|name| name.strip_prefix("kubernetes.io~"));
    !kind.is_some_and(|kind| NODE_MANAGED.contains(&kind))
}

/// The arguments of `mount(2)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSystem {
    /// The type, such as `nfs`.
    pub kind: &'static str,
    /// The device or export, such as `server:/path`.
    pub source: String,
    /// Generic options, such as `noatime`.
    pub flags: MsFlags,
    /// The comma-separated options that are specific to the type.
    pub options: String,
}

/// Mounts in the calling process's mount namespace.
#[derive(Debug, Default)]
pub struct KernelMounter;

impl Mounter for KernelMounter {
    fn clients(&self) -> &dyn Clients {
        self
    }

    fn entry(&self, target: &Path) -> Option<MountEntry> {
        mount_table::find(target).ok()?
    }

    fn restrict(&self, target: &Path, mut flags: MsFlags) -> io::Result<()> {
        // A remount clears the flags that it does not name.
        let inherited = rustix::fs::statvfs(target)?.f_flag;
        for (present, flag) in [
            (StatVfsMountFlags::RDONLY, MsFlags::MS_RDONLY),
            (StatVfsMountFlags::NOSUID, MsFlags::MS_NOSUID),
            (StatVfsMountFlags::NODEV, MsFlags::MS_NODEV),
            (StatVfsMountFlags::NOEXEC, MsFlags::MS_NOEXEC),
        ] {
            if inherited.contains(present) {
                flags.insert(flag);
            }
        }
        let flags = flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
        Ok(mount(
            None::<&str>,
            target,
            None::<&str>,
            flags,
            None::<&str>,
        )?)
    }

    fn supports_quotas(&self, parent: &File) -> bool {
        quota::is_available(parent)
    }

    fn tmpfs(&self, target: &Path, bytes: Option<u64>) -> io::Result<()> {
        // Detect an existing mount with `statx`. Reading the mount table would be slow, since this
        // runs for every pod and the table grows with the number of pods. The path is on the node's
        // own disk, so this cannot block.
        let found = statx(CWD, target, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())?;
        if found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
            return Ok(());
        }
        let size = bytes.map_or(String::new(), |bytes| format!("size={bytes},"));
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        let tmpfs =
            |options: &str| mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(options));
        // Secrets must not be swapped out. `noswap` exists since Linux 6.4. Older kernels log an
        // error each time they reject the option, so it is not tried again after the first
        // rejection.
        static LACKS_NOSWAP: AtomicBool = AtomicBool::new(false);
        if LACKS_NOSWAP.load(Ordering::Relaxed) {
            return Ok(tmpfs(&size)?);
        }
        match tmpfs(&format!("{size}noswap")) {
            Err(nix::Error::EINVAL) => {
                tmpfs(&size)?;
                LACKS_NOSWAP.store(true, Ordering::Relaxed);
                let swaps = std::fs::read_to_string("/proc/swaps").unwrap_or_default();
                // The first line is a heading.
                let has_swap = swaps.lines().count() > 1;
                if has_swap {
                    tracing::warn!(
                        "Secrets and tokens may be written to swap: turn it off, or use Linux 6.4 or later"
                    );
                }
                Ok(())
            }
            result => Ok(result?),
        }
    }

    fn bind(&self, source: BorrowedFd<'_>, target: &Path) -> io::Result<()> {
        if self.is_mounted(target)? {
            return Ok(());
        }
        let source = format!("/proc/self/fd/{}", source.as_raw_fd());
        mount(
            Some(source.as_str()),
            target,
            None::<&str>,
            MsFlags::MS_BIND | MsFlags::MS_REC,
            None::<&str>,
        )
        .map_err(io::Error::from)
    }

    fn file_system(&self, file_system: &FileSystem, target: &Path) -> io::Result<()> {
        if self.is_mounted(target)? {
            return Ok(());
        }
        mount(
            Some(file_system.source.as_str()),
            target,
            Some(file_system.kind),
            file_system.flags,
            Some(file_system.options.as_str()),
        )
        .map_err(io::Error::from)
    }

    fn mount_points_below(&self, top: &Path) -> io::Result<Vec<PathBuf>> {
        let table = caravel_tree::mounts::table()?;
        let resolved_top = as_in_mount_table(top);
        let mut found: Vec<PathBuf> = caravel_tree::mounts::mount_points(&table)
            .filter_map(|(path, _)| {
                let relative = path.strip_prefix(&resolved_top).ok()?;
                Some(top.iter().chain(relative).collect())
            })
            .collect();
        found.sort();
        found.reverse();
        Ok(found)
    }

    fn unmount(&self, target: &Path) -> io::Result<()> {
        match umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn with_deadline(&self, operation: Operation, path: &Path, work: Work) -> Result<(), Cause> {
        deadline::run(operation, path, || work(&KernelMounter))
    }

    /// Unmounts in another process if possible. Removing a file system's last mount flushes it, and
    /// that system call cannot be interrupted. A thread blocked there would keep the daemon from
    /// exiting, and so from releasing its ports and locks.
    fn unmount_external(&self, target: &Path) -> io::Result<()> {
        // Unmount lazily (`-l`), without resolving the path (`-c`), and without a helper program
        // (`-i`).
        let umount = Command::new("umount")
            .args(["-l", "-c", "-i"])
            .arg(target)
            .output();
        match umount {
            Ok(output) if output.status.success() => Ok(()),
            _ => self.unmount(target),
        }
    }
}
