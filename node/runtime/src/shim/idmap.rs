//! Prepares the mounts of a container in a user namespace. With ID-mapped mounts, the container
//! sees the files of its image and volumes with the same owners that they have on disk.
//!
//! The container sets up its own mounts as a user without privileges on the host, who cannot reach
//! the node's directories. So the shim (the container's supervising process) *stages* the source of
//! every mount: it mounts the source at a world-accessible path, in a temporary mount namespace of
//! its own. The source is first cloned into a *tree*, a mount that is not attached anywhere yet.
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
use oci_spec::runtime::{Linux, LinuxDevice, LinuxDeviceType, Mount, Spec};

use crate::container::oci::is_default_device;
use crate::spec::ContainerSpec;
use crate::state::{Sandbox, UserNamespace};

/// Where sources are staged. Every machine has this directory, and any user can reach it. The shim
/// mounts a tmpfs over it, which is visible only in the shim's mount namespace.
const STAGING_DIRECTORY: &str = "/dev/shm";
/// Where the container's root is staged. Every machine has this directory, which matters because
/// `runc exec` needs the path to exist outside the shim's namespace too.
///
/// No mount target may start with this path, or runc would assume that the target already includes
/// the root. That rules out `/dev`, because of `/dev/pts`.
const STAGED_ROOT: &str = "/sys/block";
/// An omitted argument of `mount`.
const NONE: Option<&str> = None;
/// Passed as `user_namespace` to [`set_attributes`] when no ID mapping is being set.
const NO_USER_NAMESPACE: i32 = 0;
/// The `depth` of [`set_attributes`] that leaves submounts unchanged.
const TOP_MOUNT_ONLY: u32 = 0;

/// Makes ID-mapped mounts for one pod's user namespace. The shim is in its own mount namespace
/// until the `IdMapper` is dropped.
pub struct IdMapper {
    original_mount_namespace: File,
    user_namespace: File,
    /// The host UID and GID of the pod's root user.
    first_id: u32,
}

impl IdMapper {
    pub fn enter(users: &UserNamespace) -> io::Result<Self> {
        let mapper = Self {
            original_mount_namespace: File::open("/proc/self/ns/mnt")?,
            user_namespace: File::open(&users.namespace)?,
            first_id: users.first,
        };
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        Ok(mapper)
    }

    /// Mounts a layer of the image at `target`.
    pub fn layer(&self, source: &Path, target: &Path) -> io::Result<()> {
        let tree = clone_tree(source)?;
        self.apply_id_mapping(&tree, source)?;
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

    /// Stages the sources of the mounts, and returns a copy of `oci`, the OCI specification, that
    /// refers to the staged paths. `spec` is Caravel's own description of the container. `rootfs`
    /// is the container's mounted root, and `upper` is that overlay's writable layer.
    pub fn stage(
        &self,
        oci: &Spec,
        (spec, sandbox): (&ContainerSpec, &Sandbox),
        rootfs: &Path,
        upper: &Path,
    ) -> io::Result<Spec> {
        self.chown_to_pod_root(upper, rootfs)?;
        let mut staged = oci.clone();
        if let Some(root) = staged.root_mut() {
            root.set_path(STAGED_ROOT.into());
        }
        // All sources are cloned before the tmpfs is mounted, because the tmpfs hides any source in
        // the staging directory.
        let mut trees = PendingTrees::default();
        let mut mounts = staged.mounts().clone().unwrap_or_default();
        for entry in &mut mounts {
            if entry.typ().as_deref() == Some("bind") {
                self.clone_bind_source(entry, sandbox, rootfs, &mut trees)?;
            }
        }
        let linux_section = staged.linux_mut().get_or_insert_default();
        clone_namespace_files(linux_section, &mut trees)?;
        mount_staging_tmpfs()?;
        attach(&clone_tree(rootfs)?, STAGED_ROOT.as_ref())?;
        trees.attach_all()?;
        let devices = linux_section.devices_mut().take().unwrap_or_default();
        mounts.extend(self.device_mounts(&devices, spec)?);
        mount_fresh_proc_and_sysfs()?;
        staged.set_mounts(Some(mounts));
        Ok(staged)
    }

    /// Adds the ID-mapped source of a bind mount to `trees`, and points `bind` at its staged path.
    fn clone_bind_source(
        &self,
        bind: &mut Mount,
        sandbox: &Sandbox,
        rootfs: &Path,
        trees: &mut PendingTrees,
    ) -> io::Result<()> {
        let source = bind.source().clone().unwrap_or_default();
        // The container's cgroups cannot be staged, because they do not exist yet. They need no
        // staging, because any user can reach them.
        if source.starts_with("/sys/fs/cgroup") {
            return Ok(());
        }
        let tree = clone_tree(&source)?;
        // The container's root and the pod's `/dev/shm` already have the pod's IDs as owners.
        let has_pod_ids = source.starts_with(rootfs) || sandbox.shm.as_ref() == Some(&source);
        if !has_pod_ids && !is_device_or_overlay(&tree) {
            self.apply_id_mapping(&tree, &source)?;
        }
        move_restrictions_to_tree(bind, &tree)?;
        let staged_path = trees.add(tree);
        bind.set_source(Some(staged_path));
        Ok(())
    }

    /// Returns bind mounts that replace `devices`, because a user namespace cannot create devices.
    fn device_mounts(
        &self,
        devices: &[LinuxDevice],
        spec: &ContainerSpec,
    ) -> io::Result<Vec<Mount>> {
        let extra_devices = devices
            .iter()
            .filter(|device| !is_default_device(device.path()));
        let mut binds = Vec::new();
        for (index, device) in extra_devices.enumerate() {
            let source = Path::new(STAGING_DIRECTORY).join(format!("device-{index}"));
            // The container owns only the devices that were assigned to it. A privileged container
            // also sees the machine's other devices, and must not own those.
            let is_assigned = spec
                .devices
                .iter()
                .any(|assigned| assigned.target == *device.path());
            binds.push(self.stage_device(device, source, is_assigned)?);
        }
        Ok(binds)
    }

    /// Creates a device node at `source`, and returns a bind mount of it.
    fn stage_device(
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
        // An ID that is missing, or outside the pod's range, stands for the pod's root user.
        let host_id = |id: Option<u32>| {
            Some(
                self.first_id
                    + id.filter(|number| *number < UserNamespace::COUNT)
                        .unwrap_or(0),
            )
        };
        if is_assigned {
            lchown(&source, host_id(device.uid()), host_id(device.gid()))?;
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

    /// Applies the pod's ID mapping to a tree. `source` is only for the error message.
    fn apply_id_mapping(&self, tree: &OwnedFd, source: &Path) -> io::Result<()> {
        let user_namespace = self.user_namespace.as_raw_fd();
        let result = set_attributes(tree, libc::MOUNT_ATTR_IDMAP, user_namespace, TOP_MOUNT_ONLY);
        result.map_err(|error| {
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

/// The trees that wait to be attached in the staging directory, each with its path there.
#[derive(Default)]
struct PendingTrees(Vec<(OwnedFd, PathBuf)>);

impl PendingTrees {
    /// Returns the path at which the tree will be attached.
    fn add(&mut self, tree: OwnedFd) -> PathBuf {
        let path = Path::new(STAGING_DIRECTORY).join(self.0.len().to_string());
        self.0.push((tree, path.clone()));
        path
    }

    fn attach_all(self) -> io::Result<()> {
        for (tree, path) in self.0 {
            attach(&tree, &path)?;
        }
        Ok(())
    }
}

/// Removes restricting options such as `ro` from `bind`, and sets them on its tree. The kernel
/// locks the restrictions that the shim sets, so that a container cannot lift them by remounting.
fn move_restrictions_to_tree(bind: &mut Mount, tree: &OwnedFd) -> io::Result<()> {
    let mut remaining = Vec::new();
    for option in bind.options().clone().unwrap_or_default() {
        if let Some(attribute) = restriction(&option) {
            // Only `rro` (recursively read-only) applies to submounts too.
            let depth = if option == "rro" {
                linux::AT_RECURSIVE
            } else {
                TOP_MOUNT_ONLY
            };
            set_attributes(tree, attribute, NO_USER_NAMESPACE, depth)?;
        } else if option != "rw" {
            remaining.push(option);
        }
    }
    bind.set_options(Some(remaining));
    Ok(())
}

/// Adds the files of the namespaces that the container joins to `trees`, and points the
/// specification at their staged paths. Files below `/proc` are used where they are.
fn clone_namespace_files(linux_section: &mut Linux, trees: &mut PendingTrees) -> io::Result<()> {
    for namespace in linux_section.namespaces_mut().iter_mut().flatten() {
        if let Some(path) = namespace.path().clone()
            && !path.starts_with("/proc")
        {
            let staged_path = trees.add(clone_tree(&path)?);
            namespace.set_path(Some(staged_path));
        }
    }
    Ok(())
}

fn mount_staging_tmpfs() -> io::Result<()> {
    mount(
        Some("stage"),
        STAGING_DIRECTORY,
        Some("tmpfs"),
        MsFlags::MS_NOSUID,
        Some("mode=755"),
    )?;
    Ok(())
}

/// Lets the container mount `proc` and `sysfs`. In a user namespace, the kernel allows that only if
/// a fully visible mount of the same type exists. The host's own may be partly covered by other
/// mounts.
fn mount_fresh_proc_and_sysfs() -> io::Result<()> {
    for kind in ["proc", "sysfs"] {
        let target = Path::new(STAGING_DIRECTORY).join(kind);
        fs::create_dir(&target)?;
        mount(Some(kind), &target, Some(kind), MsFlags::empty(), NONE)?;
    }
    Ok(())
}

/// Whether the mount is a character device or an overlay, such as an `image` volume. Such mounts
/// cannot be ID-mapped, and need not be, because any user may read them. In the pod, their files
/// belong to `nobody`.
fn is_device_or_overlay(tree: &OwnedFd) -> bool {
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

/// Clones the mount at `source` and its submounts into a tree.
fn clone_tree(source: &Path) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | linux::AT_RECURSIVE;
    let tree = create_syscall().open_tree(libc::AT_FDCWD, source.to_str(), flags);
    tree.map_err(|error| io::Error::other(format!("{}: {error}", source.display())))
}

/// Sets the attributes `attr_set` on a tree. `user_namespace` is a file descriptor, for an ID
/// mapping. `depth` is `AT_RECURSIVE` or `TOP_MOUNT_ONLY`.
fn set_attributes(
    tree: &OwnedFd,
    attr_set: u64,
    user_namespace: i32,
    depth: u32,
) -> io::Result<()> {
    let attributes = MountAttr {
        attr_set,
        attr_clr: 0,
        propagation: 0,
        userns_fd: user_namespace.unsigned_abs().into(),
    };
    let (flags, size) = (linux::AT_EMPTY_PATH | depth, size_of::<MountAttr>());
    let set = create_syscall().mount_setattr(tree.as_fd(), Path::new(""), flags, &attributes, size);
    set.map_err(io::Error::other)
}

/// Attaches a tree at `target`, creating the mount point first.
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
