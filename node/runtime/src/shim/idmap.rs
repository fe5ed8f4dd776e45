//! Prepares the mounts of a container in a user namespace. With ID-mapped mounts, the container
//! sees the files of its image and volumes with the same owners that they have on disk.
//!
//! The container sets up its own mounts as a user without privileges on the host, who cannot reach
//! the node's directories. So the shim (the container's supervising process) *stages* the source of
//! every mount: it mounts the source at a world-accessible path, in a temporary mount namespace of
//! its own.
//!
//! ```text
//! /var/lib/kubelet/pods/UID/volumes/...   ID-mapped, staged at /dev/shm/0
//! the container's root                    staged at /sys/block
//! ```

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use libcontainer::syscall::linux::{self, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use oci_spec::runtime::{LinuxDevice, LinuxDeviceType, Mount, Spec};

use crate::container::oci::is_default_device;
use crate::spec::ContainerSpec;
use crate::state::{Sandbox, Users};

/// Where sources are staged. Every machine has this directory, and any user can reach it. The shim
/// mounts a tmpfs over it, which is visible only in the shim's mount namespace.
const STAGING_DIRECTORY: &str = "/dev/shm";
/// Where the container's root is staged. Every machine has this directory, which matters because
/// `runc exec` needs the path to exist outside the shim's namespace too. The path must not be a
/// prefix of a mount's target, as `/dev` is of `/dev/pts`. Otherwise runc would assume that the
/// target already includes the path of the root.
const STAGED_ROOT: &str = "/sys/block";
const NONE: Option<&str> = None;

/// Makes ID-mapped mounts for one pod's user namespace. The shim is in its own mount namespace
/// until the `IdMapper` is dropped.
pub struct IdMapper {
    original_mount_namespace: File,
    /// The pod's user namespace.
    users: File,
    /// The host UID and GID of the pod's root user.
    first_id: u32,
}

impl IdMapper {
    pub fn enter(users: &Users) -> io::Result<Self> {
        let mapper = Self {
            original_mount_namespace: File::open("/proc/self/ns/mnt")?,
            users: File::open(&users.namespace)?,
            first_id: users.first,
        };
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        Ok(mapper)
    }

    /// Mounts a layer of the image at `target`.
    pub fn layer(&self, source: &Path, target: &Path) -> io::Result<()> {
        let tree = clone(source)?;
        self.map(&tree, source)?;
        attach(&tree, target)
    }

    /// Makes the pod's root user own the files that the shim has created in the container's root,
    /// such as the working directory. Those files are found in `upper`, the overlay's writable
    /// layer, and are changed through `rootfs`, the mounted overlay.
    fn chown_to_pod_root(&self, upper: &Path, rootfs: &Path) -> io::Result<()> {
        let found = upper.symlink_metadata()?;
        if found.uid() == 0 {
            lchown(rootfs, Some(self.first_id), Some(self.first_id))?;
        }
        if found.is_dir() {
            for entry in fs::read_dir(upper)? {
                let name = entry?.file_name();
                self.chown_to_pod_root(&upper.join(&name), &rootfs.join(&name))?;
            }
        }
        Ok(())
    }

    /// Stages the sources of the mounts, and returns a copy of the OCI specification that refers to
    /// the staged paths.
    pub fn stage(
        &self,
        oci: &Spec,
        (spec, sandbox): (&ContainerSpec, &Sandbox),
        rootfs: &Path,
        upper: &Path,
    ) -> io::Result<Spec> {
        self.chown_to_pod_root(upper, rootfs)?;
        let mut oci = oci.clone();
        let mut trees = Vec::new();
        let mut staged = |tree: OwnedFd| {
            let path = Path::new(STAGING_DIRECTORY).join(trees.len().to_string());
            trees.push((tree, path.clone()));
            path
        };
        if let Some(root) = oci.root_mut() {
            root.set_path(STAGED_ROOT.into());
        }
        let mut mounts = oci.mounts().clone().unwrap_or_default();
        for bind in mounts
            .iter_mut()
            .filter(|entry| entry.typ().as_deref() == Some("bind"))
        {
            let source = bind.source().clone().unwrap_or_default();
            // The container's cgroups cannot be staged, because they do not exist yet. They need no
            // staging, because any user can reach them.
            if source.starts_with("/sys/fs/cgroup") {
                continue;
            }
            let tree = clone(&source)?;
            // The container's root and the pod's `/dev/shm` already have the pod's IDs as owners.
            let has_pod_ids = source.starts_with(rootfs) || sandbox.shm.as_ref() == Some(&source);
            if !has_pod_ids && !is_exempt(&tree) {
                self.map(&tree, &source)?;
            }
            // Apply restrictions such as `ro` in the shim. The kernel then locks them, so that a
            // container cannot lift them by remounting.
            let mut options = bind.options().clone().unwrap_or_default();
            for option in options.extract_if(.., |name| restriction(name).is_some()) {
                let depth = if option == "rro" {
                    linux::AT_RECURSIVE
                } else {
                    0
                };
                set_attributes(&tree, restriction(&option).unwrap_or(0), 0, depth)?;
            }
            options.retain(|option| option != "rw");
            bind.set_options(Some(options));
            bind.set_source(Some(staged(tree)));
        }
        // Also stage the files of the namespaces that the container joins.
        let linux = oci.linux_mut().get_or_insert_default();
        for namespace in linux.namespaces_mut().iter_mut().flatten() {
            if let Some(path) = namespace
                .path()
                .clone()
                .filter(|namespace_path| !namespace_path.starts_with("/proc"))
            {
                namespace.set_path(Some(staged(clone(&path)?)));
            }
        }
        mount(
            Some("stage"),
            STAGING_DIRECTORY,
            Some("tmpfs"),
            MsFlags::MS_NOSUID,
            Some("mode=755"),
        )?;
        attach(&clone(rootfs)?, STAGED_ROOT.as_ref())?;
        for (tree, path) in trees {
            attach(&tree, &path)?;
        }
        let devices = linux.devices_mut().take().unwrap_or_default();
        let devices = devices
            .iter()
            .filter(|device| !is_default_device(device.path()));
        for (index, device) in devices.enumerate() {
            let source = Path::new(STAGING_DIRECTORY).join(format!("device-{index}"));
            // The container owns only the devices that were assigned to it. A privileged container
            // also sees the machine's other devices, and must not own those.
            let is_assigned = spec
                .devices
                .iter()
                .any(|assigned| assigned.target == *device.path());
            mounts.push(self.device(device, source, is_assigned)?);
        }
        // The kernel lets a user namespace mount `proc` or `sysfs` only if its mount namespace
        // already has a mount of that type in which nothing is covered by another mount. Parts of
        // the host's `/proc` and `/sys` may be covered, so mount fresh instances.
        for kind in ["proc", "sysfs"] {
            let target = Path::new(STAGING_DIRECTORY).join(kind);
            fs::create_dir(&target)?;
            mount(Some(kind), &target, Some(kind), MsFlags::empty(), NONE)?;
        }
        oci.set_mounts(Some(mounts));
        Ok(oci)
    }

    /// Creates a device node at `source` and returns a bind mount of it, because a user namespace cannot create devices.
    fn device(
        &self,
        device: &LinuxDevice,
        source: PathBuf,
        is_assigned: bool,
    ) -> io::Result<Mount> {
        let kind = match device.typ() {
            LinuxDeviceType::B => SFlag::S_IFBLK,
            _ => SFlag::S_IFCHR,
        };
        let number = makedev(device.major().unsigned_abs(), device.minor().unsigned_abs());
        mknod(&source, kind, Mode::empty(), number)?;
        let id = |id: Option<u32>| {
            Some(self.first_id + id.filter(|number| *number < Users::COUNT).unwrap_or(0))
        };
        if is_assigned {
            lchown(&source, id(device.uid()), id(device.gid()))?;
        }
        let mode = device.file_mode().unwrap_or(0o666) & 0o777;
        fs::set_permissions(&source, fs::Permissions::from_mode(mode))?;
        let mut bind = Mount::default();
        bind.set_destination(device.path().clone());
        bind.set_typ(Some("bind".into()));
        bind.set_source(Some(source));
        bind.set_options(Some(vec!["bind".into()]));
        Ok(bind)
    }

    /// Applies the pod's ID mapping to a detached mount.
    fn map(&self, tree: &OwnedFd, source: &Path) -> io::Result<()> {
        set_attributes(tree, libc::MOUNT_ATTR_IDMAP, self.users.as_raw_fd(), 0).map_err(|error| {
            io::Error::other(format!(
                "cannot make an ID-mapped mount of {}: {error}; hostUsers: false needs Linux 6.3, \
                and file systems with ID-mapped mounts, which NFS, /proc and /sys lack",
                source.display()
            ))
        })
    }
}

impl Drop for IdMapper {
    fn drop(&mut self) {
        let _ = setns(&self.original_mount_namespace, CloneFlags::CLONE_NEWNS);
    }
}

/// Whether the mount is a character device or an overlay, such as an `image` volume. Such mounts
/// cannot be ID-mapped, and need not be, because any user may read them. In the pod, their files
/// belong to `nobody`.
fn is_exempt(tree: &OwnedFd) -> bool {
    let is_device =
        rustix::fs::fstat(tree).is_ok_and(|stat| stat.st_mode & libc::S_IFMT == libc::S_IFCHR);
    is_device
        || rustix::fs::fstatfs(tree)
            .is_ok_and(|statfs| statfs.f_type == libc::OVERLAYFS_SUPER_MAGIC)
}

/// The mount attribute for a restricting option, such as `ro`.
pub fn restriction(option: &str) -> Option<u64> {
    match option {
        "ro" | "rro" => Some(libc::MOUNT_ATTR_RDONLY),
        "noexec" => Some(libc::MOUNT_ATTR_NOEXEC),
        "nodev" => Some(libc::MOUNT_ATTR_NODEV),
        "nosuid" => Some(libc::MOUNT_ATTR_NOSUID),
        _ => None,
    }
}

/// Returns a detached copy of the mount tree at `source`.
fn clone(source: &Path) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | linux::AT_RECURSIVE;
    let tree = create_syscall().open_tree(libc::AT_FDCWD, source.to_str(), flags);
    tree.map_err(|error| io::Error::other(format!("{}: {error}", source.display())))
}

fn set_attributes(tree: &OwnedFd, attr_set: u64, users: i32, depth: u32) -> io::Result<()> {
    let attributes = MountAttr {
        attr_set,
        attr_clr: 0,
        propagation: 0,
        userns_fd: users.unsigned_abs().into(),
    };
    let (flags, size) = (linux::AT_EMPTY_PATH | depth, size_of::<MountAttr>());
    let set = create_syscall().mount_setattr(tree.as_fd(), Path::new(""), flags, &attributes, size);
    set.map_err(io::Error::other)
}

/// Attaches a detached mount at `target`, creating the mount point first.
fn attach(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    match rustix::fs::fstat(tree)?.st_mode & libc::S_IFMT {
        libc::S_IFDIR => fs::create_dir_all(target)?,
        _ => drop(File::create(target)?),
    }
    let target = File::open(target)?;
    let flags = linux::MOVE_MOUNT_F_EMPTY_PATH | linux::MOVE_MOUNT_T_EMPTY_PATH;
    let moved = create_syscall().move_mount(tree.as_fd(), None, target.as_fd(), None, flags);
    moved.map_err(io::Error::other)
}
