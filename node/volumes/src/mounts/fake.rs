//! A fake mounter for tests. It records mounts of real directories in an in-memory table, and does
//! not support quotas.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::deadline::Operation;
use crate::error::Cause;
use crate::mounts::mounter::{FileSystem, Mounter, Work};
use crate::remote::shared::Clients;

mod shares;

pub use shares::ShareState;

/// The fake of [`crate::KernelMounter`]. A bind mount does not show the files of its source.
#[derive(Debug, Default)]
pub struct FakeMounter {
    table: Mutex<BTreeMap<PathBuf, String>>,
    /// The fake state of shared file systems, such as NFS.
    shares: Mutex<shares::Shares>,
}

impl FakeMounter {
    /// Lists the mount points, each with a description of its source.
    pub fn mounts(&self) -> BTreeMap<PathBuf, String> {
        self.table().clone()
    }

    /// Simulates a reboot, which unmounts everything.
    ///
    /// # Errors
    /// The files of a tmpfs could not be deleted.
    pub fn reboot(&self) -> io::Result<()> {
        self.shares().reboot();
        self.mounts()
            .keys()
            .rev()
            .try_for_each(|target| self.unmount(target))
    }

    fn table(&self) -> MutexGuard<'_, BTreeMap<PathBuf, String>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Mounter for FakeMounter {
    fn clients(&self) -> &dyn Clients {
        self
    }

    fn supports_quotas(&self, _: &File) -> bool {
        false
    }

    fn tmpfs(&self, target: &Path, bytes: Option<u64>) -> io::Result<()> {
        std::fs::metadata(target)?;
        self.table()
            .entry(target.to_owned())
            .or_insert_with(|| match bytes {
                Some(bytes) => format!("tmpfs size={bytes}"),
                None => "tmpfs".into(),
            });
        Ok(())
    }

    fn bind(&self, source: BorrowedFd<'_>, target: &Path) -> io::Result<()> {
        std::fs::metadata(target)?;
        let source = std::fs::read_link(format!("/proc/self/fd/{}", source.as_raw_fd()))?;
        self.table()
            .entry(target.to_owned())
            .or_insert_with(|| format!("bind {}", source.display()));
        Ok(())
    }

    fn file_system(&self, file_system: &FileSystem, target: &Path) -> io::Result<()> {
        std::fs::metadata(target)?;
        self.table().entry(target.to_owned()).or_insert_with(|| {
            format!(
                "{} {} {}",
                file_system.kind, file_system.source, file_system.options
            )
        });
        Ok(())
    }

    fn mount_points_below(&self, top: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self
            .table()
            .keys()
            .rev()
            .filter(|m| m.starts_with(top))
            .cloned()
            .collect())
    }

    fn unmount(&self, target: &Path) -> io::Result<()> {
        // The files were written to the mount point itself, and must disappear with the mount.
        if self.table().remove(target).is_some() && target.is_dir() {
            caravel_tree::remove(target)?;
            std::fs::create_dir(target)?;
        }
        Ok(())
    }

    fn with_deadline(&self, _: Operation, _: &Path, work: Work) -> Result<(), Cause> {
        work(self)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::mounts::mounter::KernelMounter;

    /// The tests that both the fake and the real mounter must pass.
    fn suite(mounter: impl Mounter) {
        let disk = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(disk.path().join("real/pod")).unwrap();
        std::os::unix::fs::symlink("real", disk.path().join("link")).unwrap();
        for top in ["real/pod", "link/pod"] {
            mount_and_unmount(&mounter, &disk.path().join(top));
        }
    }

    fn mount_and_unmount(mounter: &impl Mounter, top: &Path) {
        let (a, b) = (top.join("a b"), top.join("c"));
        std::fs::create_dir_all(&a).unwrap();
        std::fs::create_dir_all(&b).unwrap();
        // Mounting and unmounting are idempotent, so some calls are made twice.
        for _ in 0..2 {
            mounter.tmpfs(&a, Some(1 << 20)).unwrap();
        }
        let file = a.join("file");
        std::fs::write(&file, "secret").unwrap();
        let source = File::open(&a).unwrap();
        assert!(!mounter.supports_quotas(&source));
        for _ in 0..2 {
            mounter.bind(source.as_fd(), &b).unwrap();
        }
        assert!(mounter.tmpfs(&top.join("none"), None).is_err());
        assert_eq!(
            mounter.mount_points_below(top).unwrap(),
            [b.clone(), a.clone()]
        );
        mounter.unmount_external(&b).unwrap();
        assert!(!mounter.is_mounted(&b).unwrap());
        for path in [&b, &a, &a] {
            mounter.unmount(path).unwrap();
        }
        assert!(mounter.mount_points_below(top).unwrap().is_empty());
        assert!(a.is_dir() && !file.exists());
    }

    #[test]
    fn suite_on_the_fake() {
        suite(FakeMounter::default());
    }

    #[test]
    fn suite_on_the_kernel() {
        if caravel_support::skip::without_root() {
            return;
        }
        // The new mount namespace applies only to this test's thread.
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(None::<&str>, "/", None::<&str>, private, None::<&str>).unwrap();
        suite(KernelMounter);

        // A `local` volume gets its own mount options, and keeps the `nosuid` of its source.
        let top = tempfile::tempdir().unwrap();
        let target = top.path().join("local");
        let source =
            serde_json::from_value(serde_json::json!({"path": top.path().join("disk")})).unwrap();
        std::fs::create_dir(top.path().join("disk")).unwrap();
        KernelMounter.tmpfs(&top.path().join("disk"), None).unwrap();
        let pod = k8s_openapi::api::core::v1::Pod::default();
        let read_only = false;
        crate::sources::local::mount(
            &source,
            &["noexec".into()],
            (&pod, read_only),
            &target,
            &KernelMounter,
        )
        .unwrap();
        let entry = KernelMounter.entry(&target).unwrap();
        assert!(entry.has("noexec") && entry.has("nosuid"), "{entry:?}");
        for name in ["local", "disk"] {
            KernelMounter.unmount(&top.path().join(name)).unwrap();
        }
    }

    #[test]
    fn a_reboot_of_the_fake_empties_a_tmpfs() {
        let directory = tempfile::tempdir().unwrap();
        let mounter = FakeMounter::default();
        mounter.tmpfs(directory.path(), None).unwrap();
        let file = directory.path().join("file");
        std::fs::write(&file, "secret").unwrap();
        mounter.reboot().unwrap();
        assert!(mounter.mounts().is_empty() && !file.exists());
    }
}
