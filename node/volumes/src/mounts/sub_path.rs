//! `subPath` mounts that cannot escape their volume.
//!
//! A container may create symlinks in its volumes. The subPath is therefore opened with
//! `RESOLVE_BENEATH`, and the open file, not its name, is bind-mounted below the Pod's directory. A
//! later change of a symlink then has no effect. Upstream's `subpath` package also binds the open
//! file.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{Mode, fchmod, mkdirat};

use crate::deadline::Operation;
use crate::error::{Cause, io as failed};
use crate::mounts::mounter::{Mounter, may_block};
use crate::remote::probe::{self, RootedPath};
use crate::sources::content::relative_path;

/// Bind-mounts the path `sub` of `volume` below the Pod's directory, and returns the mount point. A
/// missing subPath is created as a directory. `index` distinguishes a container's mounts.
///
/// # Errors
/// The path escapes the volume, or a file system operation fails.
pub fn sub_path(
    pod_dir: &Path,
    volume_name: &str,
    volume: &Path,
    container: &str,
    index: usize,
    sub: &str,
    mounter: &dyn Mounter,
) -> Result<PathBuf, Cause> {
    if Path::new(sub) == Path::new(".") {
        return Ok(volume.to_owned());
    }
    let sub = relative_path(sub)?;
    let target = pod_dir
        .join("volume-subpaths")
        .join(volume_name)
        .join(container)
        .join(index.to_string());
    // A volume that the node creates itself, such as a ConfigMap's, cannot block, so it needs no
    // deadline.
    if !may_block(volume) {
        return bind(volume, &sub, &target, mounter).map(|()| target);
    }
    let (volume, owned_target) = (volume.to_owned(), target.clone());
    let work = move |mounter: &dyn Mounter| {
        // `probe::read` first resolves the path in a child process. Resolving a path on a remote
        // volume may block for ever, and a blocked thread would keep the daemon from exiting.
        let rooted = RootedPath {
            root: volume.clone(),
            path: PathBuf::from(&sub),
        };
        probe::read(&volume, &[rooted], probe::TIMEOUT, mounter)
            .map_err(failed("read", &volume))?;
        bind(&volume, &sub, &owned_target, mounter)
    };
    mounter.with_deadline(Operation::SubPath, &target, Box::new(work))?;
    Ok(target)
}

fn bind(volume: &Path, sub: &str, target: &Path, mounter: &dyn Mounter) -> Result<(), Cause> {
    let source = match open_inside(volume, sub) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            create_inside(volume, sub).and_then(|()| open_inside(volume, sub))
        }
        other => other,
    }
    .map_err(failed("open subPath", &volume.join(sub)))?;
    let is_dir = File::from(source.try_clone().map_err(failed("open", volume))?)
        .metadata()
        .map_err(failed("stat", volume))?
        .is_dir();
    // Drop the mount from an earlier start of the container. Its source may have been replaced, as
    // a ConfigMap's files are.
    mounter.unmount(target).map_err(failed("unmount", target))?;
    if target.exists() && target.is_dir() != is_dir {
        caravel_tree::remove(target).map_err(failed("replace", target))?;
    }
    if !target.exists() {
        let directory = if is_dir {
            target
        } else {
            target.parent().unwrap_or(target)
        };
        DirBuilder::new()
            .recursive(true)
            .mode(0o750)
            .create(directory)
            .map_err(failed("create", directory))?;
        if !is_dir {
            fs::write(target, "").map_err(failed("create", target))?;
        }
    }
    mounter
        .bind(source.as_fd(), target)
        .map_err(failed("bind", target))
}

fn open_inside(volume: &Path, sub: &str) -> io::Result<OwnedFd> {
    let root = File::open(volume)?;
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    Ok(openat2(root, sub, how)?)
}

/// Creates the missing directories of `sub` one by one. They get the volume's mode, so that whoever
/// may write to the volume may write to them.
fn create_inside(volume: &Path, sub: &str) -> io::Result<()> {
    let mode = Mode::from_bits_truncate(fs::metadata(volume)?.mode());
    let mut so_far = String::new();
    for part in sub.split('/') {
        let parent = if so_far.is_empty() {
            File::open(volume)?.into()
        } else {
            open_inside(volume, &so_far)?
        };
        match mkdirat(&parent, part, mode) {
            // Restore the bits that the umask cleared. A container may have replaced the directory
            // with a symlink by now, so symlinks must not be followed.
            Ok(()) => {
                let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let created = openat(&parent, part, flags, Mode::empty())?;
                fchmod(created, mode)?;
            }
            Err(nix::Error::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        so_far = if so_far.is_empty() {
            part.to_owned()
        } else {
            format!("{so_far}/{part}")
        };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;
    use crate::FakeMounter;

    #[test]
    fn new_directories_have_the_volumes_mode() {
        let volume = tempfile::tempdir().unwrap();
        fs::set_permissions(&volume, PermissionsExt::from_mode(0o2777)).unwrap();
        create_inside(volume.path(), "a/b").unwrap();
        for created in ["a", "a/b"] {
            let mode = fs::metadata(volume.path().join(created)).unwrap().mode();
            assert_eq!(mode & 0o7777, 0o2777, "{created}");
        }
    }

    #[test]
    fn a_sub_path_cannot_escape_its_volume() {
        let top = tempfile::tempdir().unwrap();
        let (pod, volume) = (top.path().join("pod"), top.path().join("v"));
        fs::create_dir_all(volume.join("dir")).unwrap();
        fs::write(volume.join("dir/file"), "").unwrap();
        symlink("dir/file", volume.join("link")).unwrap();
        symlink("../../../etc", volume.join("out")).unwrap();
        symlink("/etc/passwd", volume.join("absolute")).unwrap();
        let mounter = FakeMounter::default();
        let mut index = 0;
        let mut mount_sub_path = |sub: &str| {
            index += 1;
            sub_path(&pod, "v", &volume, "c", index, sub, &mounter)
        };
        for good in ["dir", "dir/file", "link", "new/deep", ".", "./"] {
            assert!(mount_sub_path(good).is_ok(), "{good}");
        }
        assert!(volume.join("new/deep").is_dir());
        for bad in ["../x", "out/passwd", "absolute", "/etc"] {
            assert!(mount_sub_path(bad).is_err(), "{bad}");
        }
        let bound: Vec<_> = mounter
            .mounts()
            .values()
            .map(|m| m.rsplit('/').next().unwrap().to_owned())
            .collect();
        assert!(
            bound.contains(&"file".to_owned()) && bound.contains(&"deep".to_owned()),
            "{bound:?}"
        );
    }
}
