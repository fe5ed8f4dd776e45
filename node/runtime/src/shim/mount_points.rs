//! Resolves the targets of a container's mounts, puts them in mount order, and creates their mount points.
//!
//! Targets are resolved as the container will see them, which means following the symlinks in the
//! image and in enclosing volumes, even dangling symlinks. For example, if the image links
//! `/var/run` to `/run`, a volume at `/var/run/secrets` is mounted at `/run/secrets`. Mount points
//! are created before anything is mounted, so a volume can be mounted inside a read-only volume.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags};

use crate::host::inside;
use crate::spec::Mount;

/// The kernel's limit on the symlinks in one path.
const MAX_LINKS: usize = 40;
/// How often [`prepare`] sorts and resolves the mounts at most. Four rounds are enough unless
/// symlinks chain through many volumes.
const MAX_ROUNDS: usize = 4;
/// The kernel file systems that libcontainer mounts in every container. They hide the image's files
/// at these paths.
const KERNEL_MOUNTS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The file tree that the container will see: its root with these mounts, outer ones first.
struct View<'a> {
    rootfs: &'a Path,
    mounts: &'a [Mount],
}

/// Where a container path is on the host: at `root/rest`. `root` is the source of the `mount` that
/// contains the path, or else the container's root file system.
struct Location<'a> {
    mount: Option<&'a Mount>,
    root: &'a Path,
    rest: &'a Path,
}

/// A mount as it was requested, and the depth of its target when that was last resolved.
struct Request<'a> {
    mount: &'a Mount,
    depth: usize,
}

/// Creates the mount points, and returns the mounts with resolved targets in mount order. An error is a message for the pod's status.
///
/// Outer mounts must come first, so the mounts are sorted by the depth of their targets. But
/// resolving a symlink can change a depth, so sorting and resolving repeat until the order is
/// stable. For example, if the image links `/var/run` to `/run`:
///
/// ```text
/// round 1   /run/x, /var/run   resolve to   /run/x, /run   which is not sorted by depth
/// round 2   /var/run, /run/x   resolve to   /run, /run/x   which is the result
/// ```
pub fn prepare(rootfs: &Path, wanted: &[Mount]) -> Result<Vec<Mount>, String> {
    let mut requests: Vec<Request<'_>> = wanted
        .iter()
        .map(|mount| Request {
            mount,
            depth: depth_of(&mount.target),
        })
        .collect();
    let mut resolved_mounts = Vec::new();
    for _ in 0..MAX_ROUNDS {
        requests.sort_by_key(|request| request.depth);
        resolved_mounts = resolve_in_order(rootfs, &mut requests)?;
        if requests.is_sorted_by_key(|request| request.depth) {
            break;
        }
    }
    // Create each mount point in the tree that the mounts before it form.
    for (index, request) in requests.iter().enumerate() {
        let view = View {
            rootfs,
            mounts: &resolved_mounts[..index],
        };
        view.make_mount_point(&resolved_mounts[index])
            .map_err(|error| failure_message(request.mount, &error))?;
    }
    Ok(resolved_mounts)
}

/// Runs one round. It resolves each target in the tree that the mounts before it form, and updates
/// the depth of its request.
fn resolve_in_order(rootfs: &Path, requests: &mut [Request<'_>]) -> Result<Vec<Mount>, String> {
    let mut resolved_mounts = Vec::new();
    for request in requests {
        let view = View {
            rootfs,
            mounts: &resolved_mounts,
        };
        let target = view
            .resolve(&request.mount.target)
            .map_err(|error| failure_message(request.mount, &error))?;
        request.depth = depth_of(&target);
        resolved_mounts.push(Mount {
            target,
            ..request.mount.clone()
        });
    }
    Ok(resolved_mounts)
}

fn depth_of(path: &Path) -> usize {
    path.components().count()
}

fn failure_message(mount: &Mount, error: &io::Error) -> String {
    format!("cannot mount a volume at {:?}: {error}", mount.target)
}

/// Creates the working directory, which may be in a volume. Fails with `PermissionDenied` if the
/// root user may not enter the directory, as on NFS with `root_squash`.
pub fn make_working_directory(rootfs: &Path, mounts: &[Mount], cwd: &Path) -> io::Result<()> {
    let view = View { rootfs, mounts };
    let cwd = view.resolve(cwd)?;
    let is_directory = true;
    view.ensure(&cwd, is_directory)?;
    if let Some(Location {
        mount: Some(_),
        root,
        rest,
    }) = view.locate(&cwd)
    {
        let directory = inside::open_nofollow(root, &rest.join("."))?;
        rustix::fs::accessat(directory, c".", Access::EXEC_OK, AtFlags::empty())?;
    }
    Ok(())
}

impl<'a> View<'a> {
    /// Finds a container path on the host. Returns `None` if it is in one of the kernel's file systems.
    fn locate(&self, path: &'a Path) -> Option<Location<'a>> {
        // A later mount hides an earlier one, so the last match counts.
        let mount = self
            .mounts
            .iter()
            .rfind(|mount| path.starts_with(&mount.target));
        let (root, mounted_at) = match mount {
            Some(mount) => (&*mount.source, &*mount.target),
            None if KERNEL_MOUNTS.iter().any(|top| path.starts_with(top)) => return None,
            None => (self.rootfs, Path::new("/")),
        };
        let rest = path.strip_prefix(mounted_at).ok()?;
        Some(Location { mount, root, rest })
    }

    /// Resolves the symlinks and `..` in a container path. Its parts need not exist.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let parts = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
        // `pending` is a stack of the parts that remain, with the next part on top.
        let mut pending = parts(path);
        let mut resolved = PathBuf::from("/");
        let mut links = 0;
        while let Some(part) = pending.pop() {
            if part == ".." {
                resolved.pop();
                continue;
            }
            // Pushing `/`, the first part of an absolute path, starts at the root again.
            if part != "." {
                resolved.push(part);
            }
            if resolved.as_os_str().len() >= libc::PATH_MAX as usize {
                return Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG));
            }
            if let Some(link) = self.read_link(&resolved) {
                links += 1;
                if links > MAX_LINKS {
                    return Err(io::Error::from_raw_os_error(libc::ELOOP));
                }
                // Replace the symlink with the parts of its target.
                resolved.pop();
                pending.extend(parts(&link));
            }
        }
        Ok(resolved)
    }

    fn read_link(&self, path: &Path) -> Option<PathBuf> {
        let Location { root, rest, .. } = self.locate(path)?;
        let link = rustix::fs::readlinkat(inside::open_nofollow(root, rest).ok()?, c"", Vec::new())
            .ok()?;
        Some(OsString::from_vec(link.into_bytes()).into())
    }

    fn make_mount_point(&self, mount: &Mount) -> io::Result<()> {
        if mount.target == Path::new("/") {
            return Err(io::Error::other("it would replace the container's root"));
        }
        let source = mount.source.metadata().map_err(|error| {
            io::Error::other(format!("{} on the node: {error}", mount.source.display()))
        })?;
        let is_proc = || {
            rustix::fs::statfs(&mount.source)
                .is_ok_and(|statfs| statfs.f_type == rustix::fs::PROC_SUPER_MAGIC)
        };
        if mount.target == Path::new("/proc") && !is_proc() {
            return Err(io::Error::other(
                "only a proc file system can be mounted there",
            ));
        }
        self.ensure(&mount.target, source.is_dir())
    }

    /// Creates the resolved `path` unless it exists. It must be a directory if `is_directory` is
    /// true, and otherwise a file.
    fn ensure(&self, path: &Path, is_directory: bool) -> io::Result<()> {
        let Some(Location { mount, root, rest }) = self.locate(path) else {
            // The path is in `/dev`, `/proc` or `/sys`, which are not mounted yet.
            if is_directory && crate::container::oci::is_default_device(path) {
                return Err(io::Error::other(
                    "a directory is needed, but the container has a device there",
                ));
            }
            return Ok(());
        };
        let existing = if rest.as_os_str().is_empty() {
            root.metadata()
        } else {
            inside::open_nofollow(root, rest).and_then(|entry| entry.metadata())
        };
        let refused = |why: &str| Err(io::Error::other(why));
        match existing {
            Ok(metadata) if metadata.is_dir() == is_directory => return Ok(()),
            Ok(_) if is_directory => {
                return refused("a directory is needed, but the container has a file there");
            }
            Ok(_) => {
                return refused(
                    "the volume or its subPath is a file, but the container has a directory there",
                );
            }
            Err(error) if error.kind() == ErrorKind::NotADirectory => {
                return refused("a parent of that path is a file in the container");
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let read_only_volume = mount.filter(|mount| mount.read_only);
        // No mount point is created in a read-only volume that belongs to the node (`foreign`),
        // such as a `hostPath`. `/dev` is an exception: `/dev/termination-log` needs a mount point
        // there, and runc too writes to `/dev` before making it read-only.
        if let Some(outer) =
            read_only_volume.filter(|outer| outer.foreign && outer.target != Path::new("/dev"))
        {
            return refused(&format!(
                "it does not exist in the read-only volume at {:?}; create {} on the node",
                outer.target,
                root.join(rest).display()
            ));
        }
        if is_directory {
            return inside::make_directory(root, rest);
        }
        // Mode 0 lets a ConfigMap or Secret volume distinguish the mount point from its own files.
        let mode = if read_only_volume.is_some() { 0 } else { 0o644 };
        inside::make_file(root, rest, mode)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    /// Prepares read-only `mounts`, given as `SOURCE:TARGET`, and returns their resolved targets in
    /// order. The sources `a` and `b` are directories of the pod, `host` is a `hostPath`, and
    /// `file` is a file. All of them are created in the directory `top`, as is the image's root
    /// file system, `root`.
    fn prepare_in(top: &Path, mounts: &[&str]) -> Result<String, String> {
        for directory in [
            "root/run",
            "root/var",
            "root/etc/conf",
            "a",
            "b",
            "host/there",
        ] {
            fs::create_dir_all(top.join(directory)).unwrap();
        }
        for file in ["file", "root/etc/passwd"] {
            fs::write(top.join(file), "").unwrap();
        }
        for (link, to) in [
            ("root/var/run", "/run"),
            ("root/etc/resolv.conf", "../run/resolver/conf"),
            ("root/loop", "loop"),
            ("a/up", "../../../../srv"),
        ] {
            symlink(to, top.join(link)).unwrap();
        }
        let mounts = mounts.iter().filter_map(|mount| mount.split_once(':'));
        let mounts: Vec<Mount> = mounts
            .map(|(source, target)| Mount {
                foreign: source == "host",
                ..Mount::bind(top.join(source), target, true)
            })
            .collect();
        let resolved_mounts = prepare(&top.join("root"), &mounts)?;
        let targets: Vec<_> = resolved_mounts
            .iter()
            .map(|mount| mount.target.to_string_lossy())
            .collect();
        Ok(targets.join(" "))
    }

    #[test]
    fn targets_are_resolved_as_the_container_sees_them() {
        // The columns are the mounts, their resolved targets in mount order, and a mount point that
        // must then exist on the host. In the first row, the mount point of `b` is created in `a`.
        for (mounts, targets, created_path) in [
            (&["b:/x/y/z", "a:/x"][..], "/x /x/y/z", "a/y/z"),
            (&["a:/x", "file:/x/sub/f"], "/x /x/sub/f", "a/sub/f"),
            (&["b:/run/x", "a:/var/run"], "/run /run/x", "a/x"),
            (
                &["file:/etc/resolv.conf"],
                "/run/resolver/conf",
                "root/run/resolver/conf",
            ),
            (&["a:/x", "b:/x/up/in"], "/x /srv/in", "root/srv/in"),
            (&["host:/x", "a:/x/there"], "/x /x/there", "host/there"),
            (&["a:/a b,c\n\\"], "/a b,c\n\\", "root/a b,c\n\\"),
        ] {
            let top = tempfile::tempdir().unwrap();
            assert_eq!(prepare_in(top.path(), mounts).as_deref(), Ok(targets));
            assert!(top.path().join(created_path).exists(), "{mounts:?}");
        }
    }

    #[test]
    fn an_impossible_mount_fails_with_its_reason() {
        for (mounts, why) in [
            (&["a:/"][..], "the container's root"),
            (&["a:/proc"], "only a proc file system"),
            (&["a:/etc/passwd"], "has a file there"),
            (&["file:/etc/conf"], "has a directory there"),
            (&["a:/etc/passwd/x"], "a parent of that path is a file"),
            (&["file:/f", "a:/f/x"], "a parent of that path is a file"),
            (&["a:/loop"], "symbolic links"),
            (
                &["host:/x", "a:/x/missing"],
                "does not exist in the read-only volume",
            ),
        ] {
            let top = tempfile::tempdir().unwrap();
            let error = prepare_in(top.path(), mounts).unwrap_err();
            assert!(error.contains(why), "{error}");
            assert!(!top.path().join("host/missing").exists());
        }
    }
}
