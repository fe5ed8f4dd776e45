//! Mounts network file systems, with the kernel's client for NFS, and with FUSE programs for CephFS
//! and GlusterFS. This is the real implementation of the trait [`Clients`].
//!
//! A `Share` is a remote file system, and a *client* is one mount of it. `home` is the local
//! directory with that client's state and mount point.

use std::fs::{self, File};
use std::io;
use std::net::ToSocketAddrs;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use caravel_pod::shared_fs::{Engine, Share};
use nix::mount::{MsFlags, mount};
use rustix::fs::{AtFlags, StatxAttributes, StatxFlags, statx};

use super::{Clients, SHARE_MOUNT_POINT, Secret, cgroup, command, detach, fuse, nfs, users};
use crate::error::{Cause, io as failed};
use crate::mounts::mount_options;
use crate::mounts::mounter::{KernelMounter, Mounter as _};
use crate::remote::probe;

const GLUSTERD_PORT: u16 = 24007;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

impl Clients for KernelMounter {
    fn connect(
        &self,
        share: &Share,
        secret: &Secret,
        home: &Path,
        cgroup_parent: &str,
    ) -> Result<File, Cause> {
        let root = home.join(SHARE_MOUNT_POINT);
        if !self.is_live(home) {
            match share.engine {
                Engine::Nfs => nfs::mount(share, &root)?,
                Engine::CephFs => {
                    fuse::start(&command::ceph_fuse(share, secret)?, home, cgroup_parent)?
                }
                Engine::GlusterFs => fuse::start(
                    &command::glusterfs(share, &reachable_first(share)),
                    home,
                    cgroup_parent,
                )?,
            }
            set_flags(share, &root).map_err(failed("apply mountOptions to", &root))?;
            users::mark_live(home).map_err(failed("write in", home))?;
        }
        // Read the mount in a child process first, because opening it in this process could block
        // forever.
        probe::read(&root, &[], probe::TIMEOUT, self).map_err(failed("read", &root))?;
        open_mount(&root).map_err(failed("open", &root))
    }

    fn join(&self, home: &Path, other: &Path) -> io::Result<()> {
        let source = other.join(SHARE_MOUNT_POINT);
        probe::read(&source, &[], probe::TIMEOUT, self)?;
        let opened = open_mount(&source)?;
        users::add(home, other)?;
        let root = home.join(SHARE_MOUNT_POINT);
        fs::create_dir(&root)?;
        self.bind(opened.as_fd(), &root)
    }

    fn has_other_users(&self, home: &Path) -> bool {
        users::count(home) > 1
    }

    fn is_live(&self, home: &Path) -> bool {
        let root = home.join(SHARE_MOUNT_POINT);
        users::count(home) > 0
            && self.is_mounted(&root).unwrap_or(false)
            && (fuse::is_running(home) || matches!(nfs::server(&root), Ok(Some(_))))
    }

    fn disconnect(&self, home: &Path) -> io::Result<()> {
        if self.has_other_users(home) {
            detach(&home.join(SHARE_MOUNT_POINT), self)?;
            return users::remove(home);
        }
        users::mark_dead(home);
        nfs::flush(&home.join(SHARE_MOUNT_POINT))?;
        detach(&home.join(SHARE_MOUNT_POINT), self)?;
        fuse::wait_for_exit(home)?;
        // Remove the cgroup in which the FUSE program ran.
        cgroup::remove(home);
        Ok(())
    }

    /// Stops the client, and discards its pending writes.
    fn abort(&self, home: &Path) -> io::Result<()> {
        let aborted = fuse::abort(home).and_then(|()| nfs::abort(&home.join(SHARE_MOUNT_POINT)));
        users::mark_dead(home);
        aborted
    }
}

/// Returns the share's servers, starting with a reachable server. The Gluster client tries its
/// servers in order, and waits up to two minutes for a dead server.
fn reachable_first(share: &Share) -> Vec<String> {
    let is_reachable = |server: &String| {
        let mut addresses = (server.as_str(), GLUSTERD_PORT)
            .to_socket_addrs()
            .into_iter()
            .flatten();
        addresses
            .any(|address| caravel_host::net::connect_blocking(address, CONNECT_TIMEOUT).is_ok())
    };
    let mut servers = share.servers.clone();
    servers.rotate_left(share.servers.iter().position(is_reachable).unwrap_or(0));
    servers
}

/// Remounts `root` with those `mountOptions` that are mount flags, such as `nosuid`. The volume's
/// bind mount inherits the flags.
fn set_flags(share: &Share, root: &Path) -> io::Result<()> {
    let (flags, _) = mount_options::split(&share.options);
    let flags = flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_NODEV;
    Ok(mount(
        None::<&str>,
        root,
        None::<&str>,
        flags,
        None::<&str>,
    )?)
}

/// Opens `root`, and checks that it is still a mount point. A FUSE client unmounts when it fails,
/// which leaves an empty directory on the node's own disk.
fn open_mount(root: &Path) -> io::Result<File> {
    let opened = File::open(root)?;
    let found = statx(&opened, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?;
    if found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        return Ok(opened);
    }
    Err(io::ErrorKind::NotConnected.into())
}
