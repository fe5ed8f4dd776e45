//! Sets up an image's `VOLUME`s, which `spec.writable` lists. They are directories on the node's
//! disk that start with the image's content and are deleted with the container.
//!
//! The volumes are outside the container's overlay file system. `docker:dind` and BuildKit need
//! that, because they mount overlays of their own, whose upper layer cannot be on an overlay.
//!
//! Each volume is copied out of the image, and the copy is bind-mounted. A volume that cannot be
//! copied stays in the container's writable layer.
//!
//! Upstream: containerd `volumeMounts` and `WithVolumes`.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::mount::MsFlags;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

use crate::disk::paths::{COPIED_USAGE_FILE, VOLUMES, write_atomic};
use crate::host::inside;
use crate::spec::{ContainerSpec, Mount, Propagation};

/// The limit on a container's image volumes. Further ones stay in the writable layer.
const MAX_VOLUMES: usize = 128;
/// A volume with directories deeper than this also stays in the writable layer.
const MAX_DEPTH: usize = 256;
/// The limits on the bytes, entries and time of all of a container's copies. A volume that would
/// exceed them also stays in the writable layer. The limits are needed because the copies do not
/// count against the pod's ephemeral storage, and delay the container's start.
const MAX_BYTES: u64 = 512 << 20;
const MAX_ENTRIES: u32 = 100_000;
const MAX_TIME: Duration = Duration::from_secs(30);
/// The kernel's file systems hide the image's files at these paths.
const KERNEL_MOUNTS: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The kernel's limit for a list of extended attributes, and for a value.
const XATTR_BYTES: usize = 64 * 1024;

/// Copies the volumes from `rootfs` into `layer`, the directory that holds the container's writable
/// layer. Returns `spec` with a mount for each volume. `first_id` is the host UID and GID of the
/// pod's root user.
pub fn mount(
    spec: &ContainerSpec,
    rootfs: &Path,
    layer: &Path,
    first_id: u32,
) -> io::Result<ContainerSpec> {
    let mut mounts = Vec::new();
    let volumes = layer.join(VOLUMES);
    let mut budget = Budget {
        bytes: MAX_BYTES,
        entries: MAX_ENTRIES,
        deadline: Instant::now() + MAX_TIME,
    };
    for (index, target) in targets(spec, rootfs)?.into_iter().enumerate() {
        let in_image = rootfs.join(target.strip_prefix("/").unwrap_or(&target));
        let on_disk = volumes.join(index.to_string());
        fs::create_dir_all(&volumes)?;
        let mut copier = Copier {
            first_id,
            budget,
            links: HashMap::new(),
            xattr_buffer: vec![0; XATTR_BYTES],
        };
        if index < MAX_VOLUMES && copier.copy_entry(&in_image, &on_disk, 0).is_ok() {
            // A failed copy is deleted, so only a successful one uses up bytes and entries.
            budget = copier.budget;
            mounts.push(Mount::bind(on_disk, target, false));
            continue;
        }
        // The copy failed, perhaps because the disk is full. The container can run without the
        // copy.
        caravel_tree::remove(&on_disk)?;
        if spec.security.read_only_root {
            // A bind mount onto itself keeps the directory writable under a read-only root.
            mounts.push(Mount::bind(in_image, target, false));
        }
    }
    if volumes.exists() {
        // Record the size of the copies, so that it can be subtracted from the container's disk
        // usage.
        let copied = caravel_tree::usage(&volumes);
        let copied = serde_json::to_vec(&[copied.bytes, copied.inodes])?;
        write_atomic(&layer.join(COPIED_USAGE_FILE), &copied)?;
        if spec
            .mounts
            .iter()
            .any(|mount| mount.propagation == Propagation::Bidirectional)
        {
            make_private(&volumes)?;
        }
    }
    let mut with_volumes = spec.clone();
    // The volumes go before the mounts that `spec` already has.
    with_volumes.mounts.splice(..0, mounts);
    Ok(with_volumes)
}

/// Stops mounts within the volumes from propagating to the node. This is needed because a container
/// with a `Bidirectional` mount starts with all its mounts shared.
fn make_private(directory: &Path) -> nix::Result<()> {
    let none = None::<&str>;
    nix::mount::mount(Some(directory), directory, none, MsFlags::MS_BIND, none)?;
    nix::mount::mount(none, directory, none, MsFlags::MS_PRIVATE, none)
}

/// Returns the volumes' directories with symlinks resolved. A volume inside another volume is
/// omitted. So is a volume inside one of the pod's mounts, because it would hide that mount's data.
fn targets(spec: &ContainerSpec, rootfs: &Path) -> io::Result<Vec<PathBuf>> {
    if spec.writable.is_empty() {
        return Ok(Vec::new());
    }
    let top = rootfs.canonicalize()?;
    let resolve = |path: &Path| -> io::Result<PathBuf> {
        let on_host = inside::resolve(rootfs, path)?;
        let relative = on_host.strip_prefix(&top).map_err(io::Error::other)?;
        Ok(Path::new("/").join(relative))
    };
    // `covered` has the paths at which something else is mounted.
    let mut covered = Vec::from(KERNEL_MOUNTS.map(PathBuf::from));
    covered.extend(spec.mounts.iter().map(|mount| mount.target.clone()));
    // First pass: create and resolve each volume, unless its path as written is covered.
    let mut resolved = BTreeSet::new();
    for volume in &spec.writable {
        let volume = Path::new("/").join(volume);
        if covered.iter().any(|outer| volume.starts_with(outer)) {
            continue;
        }
        match inside::make_directory(rootfs, &volume) {
            Ok(()) => {
                resolved.insert(resolve(&volume)?);
            }
            // Skip a volume that is a file. Other runtimes accept such images too.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    resolved.remove(Path::new("/"));
    // Second pass: compare the resolved paths. If `/link` is a symlink to `/real`, a mount at
    // `/link` also covers a volume at `/real`.
    covered.extend(spec.mounts.iter().flat_map(|mount| resolve(&mount.target)));
    let mut targets: Vec<PathBuf> = Vec::new();
    for volume in resolved {
        // `resolved` is sorted, so only the last volume that was kept can enclose this one.
        let mut enclosing = covered.iter().chain(targets.last());
        if !enclosing.any(|outer| volume.starts_with(outer)) {
            targets.push(volume);
        }
    }
    Ok(targets)
}

/// How much may still be copied for a container, and until when.
#[derive(Clone, Copy)]
struct Budget {
    bytes: u64,
    entries: u32,
    deadline: Instant,
}

impl Budget {
    /// Deducts the amounts. Fails if either is not available, or if the deadline has passed.
    fn take(&mut self, bytes: u64, entries: u32) -> io::Result<()> {
        if bytes > self.bytes || entries > self.entries || Instant::now() >= self.deadline {
            return Err(ErrorKind::QuotaExceeded.into());
        }
        self.bytes -= bytes;
        self.entries -= entries;
        Ok(())
    }
}

/// Copies a tree that nothing else uses yet, with owners, modes, times, extended attributes and hard links. Follows no symlink.
struct Copier {
    first_id: u32,
    budget: Budget,
    /// The first copy of each file with several hard links, by device and inode.
    links: HashMap<(u64, u64), PathBuf>,
    xattr_buffer: Vec<u8>,
}

impl Copier {
    fn copy_entry(&mut self, from: &Path, to: &Path, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(ErrorKind::InvalidFilename.into());
        }
        self.budget.take(0, 1)?;
        let metadata = from.symlink_metadata()?;
        // A file with several hard links is copied once. Its other names become links to that copy.
        if !metadata.is_dir() && metadata.nlink() > 1 {
            let inode = (metadata.dev(), metadata.ino());
            if let Some(first_copy) = self.links.get(&inode) {
                return fs::hard_link(first_copy, to);
            }
            self.links.insert(inode, to.to_owned());
        }
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::Directory => {
                fs::create_dir(to)?;
                let names = fs::read_dir(from)?.map(|entry| Ok(entry?.file_name()));
                for name in names.collect::<io::Result<Vec<_>>>()? {
                    self.copy_entry(&from.join(&name), &to.join(&name), depth + 1)?;
                }
            }
            FileType::RegularFile => {
                self.budget.take(metadata.len(), 0)?;
                io::copy(&mut File::open(from)?, &mut File::create_new(to)?)?;
            }
            FileType::Symlink => symlink(fs::read_link(from)?, to)?,
            special => rustix::fs::mknodat(CWD, to, special, Mode::empty(), metadata.rdev())?,
        }
        self.copy_attributes(from, to, &metadata)
    }

    fn copy_attributes(&mut self, from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
        // In a pod with a user namespace, `from` shows IDs that are shifted by `first_id`. Undo
        // that shift, because the copy's ID-mapped mount will apply it again.
        let unmapped = |id: u32| Some(id.checked_sub(self.first_id).unwrap_or(id));
        lchown(to, unmapped(metadata.uid()), unmapped(metadata.gid()))?;
        if !metadata.is_symlink() {
            fs::set_permissions(to, Permissions::from_mode(metadata.mode() & 0o7777))?;
        }
        let length = rustix::fs::llistxattr(from, &mut self.xattr_buffer[..]).unwrap_or(0);
        let names = self.xattr_buffer[..length].to_vec();
        for name in names
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
        {
            if let Ok(length) = rustix::fs::lgetxattr(from, name, &mut self.xattr_buffer[..]) {
                // Errors are ignored, because not every file system supports every kind of attribute.
                let _ = rustix::fs::lsetxattr(
                    to,
                    name,
                    &self.xattr_buffer[..length],
                    XattrFlags::empty(),
                );
            }
        }
        let modified = Timespec {
            tv_sec: metadata.mtime(),
            tv_nsec: metadata.mtime_nsec(),
        };
        let times = Timestamps {
            last_access: modified,
            last_modification: modified,
        };
        Ok(rustix::fs::utimensat(
            CWD,
            to,
            &times,
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(volumes: &[&str], mounts: &[&str]) -> ContainerSpec {
        ContainerSpec {
            writable: volumes.iter().map(PathBuf::from).collect(),
            mounts: Vec::from_iter(mounts.iter().map(|target| Mount::bind("/x", target, false))),
            ..ContainerSpec::default()
        }
    }

    #[test]
    fn a_volume_never_hides_a_mount_of_the_pod() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("real")).unwrap();
        fs::write(root.path().join("file"), "").unwrap();
        symlink("/real", root.path().join("link")).unwrap();
        // The columns are the image's volumes, the targets of the pod's mounts, and the volumes
        // that are set up.
        for (volumes, mounts, expected) in [
            (
                &["data", "/data/in", "/data-2"][..],
                &[][..],
                &["/data", "/data-2"][..],
            ),
            // A mount may be inside a volume, but a volume may not be inside a mount.
            (&["/data"], &["/data/in"], &["/data"]),
            (&["/data/in"], &["/data"], &[]),
            // Symlinks are resolved, in both volumes and mounts.
            (&["/link"], &[], &["/real"]),
            (&["/link"], &["/real"], &[]),
            (&["/real"], &["/link"], &[]),
            // The root, a file, and a path below a kernel mount cannot be volumes.
            (&["/", "/..", "/file", "/sys/fs/cgroup"], &[], &[]),
        ] {
            let found = targets(&spec(volumes, mounts), root.path()).unwrap();
            assert_eq!(
                found,
                Vec::from_iter(expected.iter().map(PathBuf::from)),
                "{volumes:?}"
            );
        }
    }

    #[test]
    fn a_volume_starts_with_the_content_of_the_image() {
        let root = tempfile::tempdir().unwrap();
        let layer = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        fs::create_dir_all(data.join("in")).unwrap();
        fs::write(data.join("in/file"), "text").unwrap();
        fs::hard_link(data.join("in/file"), data.join("second")).unwrap();
        symlink("/etc", data.join("link")).unwrap();
        fs::set_permissions(&data, Permissions::from_mode(0o1777)).unwrap();
        fs::create_dir_all(root.path().join("d/".repeat(MAX_DEPTH + 2))).unwrap();

        fs::create_dir(root.path().join("big")).unwrap();
        File::create(root.path().join("big/sparse"))
            .unwrap()
            .set_len(MAX_BYTES + 1)
            .unwrap();

        // `/big` is too large and `/d` is too deep, so only `/data` is copied.
        let with_volumes = mount(
            &spec(&["/big", "/data", "/d"], &[]),
            root.path(),
            layer.path(),
            0,
        )
        .unwrap();
        assert_eq!(fs::read_dir(layer.path().join(VOLUMES)).unwrap().count(), 1);
        let [Mount { source, .. }] = &with_volumes.mounts[..] else {
            panic!("{:?}", with_volumes.mounts)
        };
        assert!(source.starts_with(layer.path()));
        assert_eq!(fs::read_to_string(source.join("second")).unwrap(), "text");
        assert_eq!(source.join("in/file").metadata().unwrap().nlink(), 2);
        assert_eq!(
            fs::read_link(source.join("link")).unwrap(),
            Path::new("/etc")
        );
        let (copy, original) = (source.metadata().unwrap(), data.metadata().unwrap());
        assert_eq!(copy.mode() & 0o7777, 0o1777);
        assert_eq!(copy.modified().unwrap(), original.modified().unwrap());
    }
}
