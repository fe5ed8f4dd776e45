//! The kernel's mount table as far as volumes need it: an edge with a fake.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use crate::deadline::{self, Operation};
use crate::error::Cause;

/// The argument of [`Mounter::with_deadline`].
pub type Work = Box<dyn FnOnce(&mut dyn Mounter) -> Result<(), Cause> + Send>;

/// Mounts and unmounts. Both are idempotent.
pub trait Mounter: Send {
    /// A file system in memory at `target`, of at most `bytes` (none: half of the machine's memory).
    fn tmpfs(&mut self, target: &Path, bytes: Option<u64>) -> io::Result<()>;
    /// What `source` refers to, at `target` too.
    fn bind(&mut self, source: BorrowedFd<'_>, target: &Path) -> io::Result<()>;
    /// A file system of another kind, with options in the kernel's words.
    fn file_system(&mut self, what: &FileSystem, target: &Path) -> io::Result<()>;
    /// Everything mounted at or below `top`, deepest first. The paths begin with `top`, also if a symlink leads there.
    fn below(&mut self, top: &Path) -> io::Result<Vec<PathBuf>>;
    /// Takes the topmost mount off `target`.
    fn unmount(&mut self, target: &Path) -> io::Result<()>;
    /// Runs `work`, which a dead server or disk may block. Fails with [`Cause::Blocked`] if it takes too long; call again for its result.
    fn with_deadline(&mut self, operation: Operation, path: &Path, work: Work)
    -> Result<(), Cause>;

    /// As `unmount`, where releasing the file system may block.
    fn unmount_external(&mut self, target: &Path) -> io::Result<()> {
        self.unmount(target)
    }

    /// Reads only the mount table, so it never waits for the file system.
    fn is_mounted(&mut self, target: &Path) -> io::Result<bool> {
        Ok(self.below(target)?.iter().any(|it| it == target))
    }
}

/// Whether a path belongs to a volume that is not the node's own memory or disk.
pub(crate) fn is_external(path: &Path) -> bool {
    const OWN: [&str; 5] = [
        "projected",
        "secret",
        "configmap",
        "downward-api",
        "empty-dir",
    ];
    let kind = path.parent().and_then(|it| it.file_name()?.to_str());
    let kind = kind.and_then(|it| it.strip_prefix("kubernetes.io~"));
    !kind.is_some_and(|kind| OWN.contains(&kind))
}

/// What `mount(2)` is told of a file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSystem {
    /// `nfs4`
    pub kind: &'static str,
    /// `server:/path`
    pub source: String,
    /// `noatime` and the like.
    pub flags: MsFlags,
    /// What only this kind understands.
    pub options: String,
}

/// The mount table has no symlinks, but the node's directories may be links to another disk. The last component is not looked up:
/// it may be the mount point of a file system that does not respond.
fn as_in_mount_table(path: &Path) -> PathBuf {
    let resolved = path.ancestors().skip(1).find_map(|above| {
        let rest = path.strip_prefix(above).ok()?;
        Some(above.canonicalize().ok()?.join(rest))
    });
    resolved.unwrap_or_else(|| path.to_owned())
}

/// The calling process' mount namespace.
#[derive(Debug, Default)]
pub struct KernelMounter;

impl Mounter for KernelMounter {
    fn tmpfs(&mut self, target: &Path, bytes: Option<u64>) -> io::Result<()> {
        // Every pod has one, and the mount table grows with the pods. This path is the node's own, so it cannot block.
        let found = statx(CWD, target, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())?;
        if found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
            return Ok(());
        }
        let size = bytes.map_or(String::new(), |bytes| format!("size={bytes},"));
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        let tmpfs =
            |options: &str| mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(options));
        // Secrets must not reach a swap device. Linux has the option since 6.4, and logs each refusal before that.
        static LACKS_NOSWAP: AtomicBool = AtomicBool::new(false);
        if LACKS_NOSWAP.load(Ordering::Relaxed) {
            return Ok(tmpfs(&size)?);
        }
        match tmpfs(&format!("{size}noswap")) {
            Err(nix::Error::EINVAL) => {
                tmpfs(&size)?;
                LACKS_NOSWAP.store(true, Ordering::Relaxed);
                Ok(())
            }
            result => Ok(result?),
        }
    }

    fn bind(&mut self, source: BorrowedFd<'_>, target: &Path) -> io::Result<()> {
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

    fn file_system(&mut self, what: &FileSystem, target: &Path) -> io::Result<()> {
        if self.is_mounted(target)? {
            return Ok(());
        }
        mount(
            Some(what.source.as_str()),
            target,
            Some(what.kind),
            what.flags,
            Some(what.options.as_str()),
        )
        .map_err(io::Error::from)
    }

    fn below(&mut self, top: &Path) -> io::Result<Vec<PathBuf>> {
        let (table, real) = (caravel_tree::mounts::table()?, as_in_mount_table(top));
        let mut found: Vec<PathBuf> = caravel_tree::mounts::mount_points(&table)
            .filter_map(|(path, _)| {
                Some(top.iter().chain(path.strip_prefix(&real).ok()?).collect())
            })
            .collect();
        found.sort();
        found.reverse();
        Ok(found)
    }

    fn unmount(&mut self, target: &Path) -> io::Result<()> {
        match umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn with_deadline(
        &mut self,
        operation: Operation,
        path: &Path,
        work: Work,
    ) -> Result<(), Cause> {
        deadline::run(operation, path, || work(&mut KernelMounter))
    }

    /// In another process if possible. The last unmount flushes the file system and cannot be killed: a thread blocked there would keep
    /// the daemon from exiting, and its ports and locks from the next daemon.
    fn unmount_external(&mut self, target: &Path) -> io::Result<()> {
        // Lazily, without resolving the path, and without a helper program.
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

/// A mount table in memory.
#[derive(Debug, Default)]
pub struct FakeMounter {
    /// What is mounted where.
    pub mounts: BTreeMap<PathBuf, String>,
}

impl Mounter for FakeMounter {
    fn tmpfs(&mut self, target: &Path, bytes: Option<u64>) -> io::Result<()> {
        std::fs::metadata(target)?;
        self.mounts
            .entry(target.to_owned())
            .or_insert_with(|| match bytes {
                Some(bytes) => format!("tmpfs size={bytes}"),
                None => "tmpfs".into(),
            });
        Ok(())
    }

    fn bind(&mut self, source: BorrowedFd<'_>, target: &Path) -> io::Result<()> {
        std::fs::metadata(target)?;
        let source = std::fs::read_link(format!("/proc/self/fd/{}", source.as_raw_fd()))?;
        self.mounts
            .entry(target.to_owned())
            .or_insert_with(|| format!("bind {}", source.display()));
        Ok(())
    }

    fn file_system(&mut self, what: &FileSystem, target: &Path) -> io::Result<()> {
        std::fs::metadata(target)?;
        self.mounts
            .entry(target.to_owned())
            .or_insert_with(|| format!("{} {} {}", what.kind, what.source, what.options));
        Ok(())
    }

    fn below(&mut self, top: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self
            .mounts
            .keys()
            .rev()
            .filter(|m| m.starts_with(top))
            .cloned()
            .collect())
    }

    fn unmount(&mut self, target: &Path) -> io::Result<()> {
        self.mounts.remove(target);
        Ok(())
    }

    fn with_deadline(&mut self, _: Operation, _: &Path, work: Work) -> Result<(), Cause> {
        work(self)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    fn suite(mut mounter: impl Mounter) {
        let disk = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(disk.path().join("real/pod")).unwrap();
        std::os::unix::fs::symlink("real", disk.path().join("link")).unwrap();
        for top in ["real/pod", "link/pod"] {
            mount_and_unmount(&mut mounter, &disk.path().join(top));
        }
    }

    fn mount_and_unmount(mounter: &mut impl Mounter, top: &Path) {
        let (a, b) = (top.join("a b"), top.join("c"));
        std::fs::create_dir_all(&a).unwrap();
        std::fs::create_dir_all(&b).unwrap();
        for _ in 0..2 {
            mounter.tmpfs(&a, Some(1 << 20)).unwrap();
        }
        let source = std::fs::File::open(&a).unwrap();
        for _ in 0..2 {
            mounter.bind(source.as_fd(), &b).unwrap();
        }
        assert!(mounter.tmpfs(&top.join("none"), None).is_err());
        assert_eq!(mounter.below(top).unwrap(), [b.clone(), a.clone()]);
        mounter.unmount_external(&b).unwrap();
        assert!(!mounter.is_mounted(&b).unwrap());
        for path in [&b, &a, &a] {
            mounter.unmount(path).unwrap();
        }
        assert!(mounter.below(top).unwrap().is_empty());
    }

    #[test]
    fn suite_on_the_fake() {
        suite(FakeMounter::default());
    }

    #[test]
    fn suite_on_the_kernel() {
        if !caravel_support::skip::without_root() {
            suite(KernelMounter);
        }
    }
}
