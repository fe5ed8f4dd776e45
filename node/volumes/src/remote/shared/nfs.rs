//! An NFS mount with its own superblock, which can be flushed or aborted without affecting other
//! pods' mounts.
//!
//! To *abort* a mount is to discard its pending writes, so that none of them reaches the server
//! after another node has taken over the volume.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use caravel_pod::shared_fs::Share;
use k8s_openapi::api::core::v1::NFSVolumeSource;
use nix::mount::{MntFlags, umount2};
use rustix::fs::{Mode, OFlags, open};

use super::fuse::ABORT_TIMEOUT;
use crate::error::{Cause, io as failed};
use crate::mounts::mount_table::{self, MountEntry};
use crate::mounts::mounter::KernelMounter;
use crate::wait::poll_until;

pub(super) fn mount(share: &Share, root: &Path) -> Result<(), Cause> {
    std::fs::create_dir(root).map_err(failed("create", root))?;
    let source = NFSVolumeSource {
        // An NFS share has exactly one server.
        server: share.servers.concat(),
        path: share.path.clone(),
        read_only: None,
    };
    let mut options = share.options.clone();
    // This option gives the mount its own superblock.
    options.push("nosharecache".into());
    crate::remote::nfs::mount_blocking(source, &options, root, &KernelMounter)
}

/// Returns the server's address, or `None` unless NFS is mounted at `root`.
pub(super) fn server(root: &Path) -> io::Result<Option<SocketAddr>> {
    let mount = mount_table::find(root)?.filter(MountEntry::is_nfs);
    Ok(mount.and_then(|mount| {
        let mut options = mount.options.iter();
        let address = options.find_map(|option| option.strip_prefix("addr="))?;
        let port = crate::remote::nfs::port(&mount.options);
        Some(SocketAddr::new(address.parse().ok()?, port))
    }))
}

/// Flushes pending writes, as a separate step before the unmount. If the flush hangs, the mount is
/// still in the mount table, where an abort or a restarted daemon can find it.
pub(super) fn flush(root: &Path) -> io::Result<()> {
    let is_mounted = server(root)?.is_some();
    if !is_mounted {
        return Ok(());
    }
    if remount_read_only(root).status()?.success() {
        Ok(())
    } else {
        Err(io::ErrorKind::ResourceBusy.into())
    }
}

/// Discards the mount's pending writes, in two steps:
///
/// 1. A read-only remount starts to flush the dirty pages. Meanwhile, repeated forced unmounts make
///    every NFS request fail, so the kernel drops the pages. The remount then succeeds.
/// 2. `ss -K` resets the TCP connection, which discards the data that is queued in the socket.
///    Other mounts of the same server reconnect.
pub(super) fn abort(root: &Path) -> io::Result<()> {
    let Some(server) = server(root)? else {
        return Ok(());
    };
    // Keep the mount busy, so that a forced unmount only fails its requests and leaves it mounted.
    let _busy = open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let mut remount = remount_read_only(root).spawn()?;
    let is_clean = poll_until(Instant::now() + ABORT_TIMEOUT, || {
        let status = remount.try_wait().ok().flatten();
        let _ = umount2(root, MntFlags::MNT_FORCE | MntFlags::UMOUNT_NOFOLLOW);
        // Retry the remount, which fails until the pod's killed processes have closed their files.
        if status.is_some_and(|status| !status.success())
            && let Ok(again) = remount_read_only(root).spawn()
        {
            remount = again;
        }
        status.is_some_and(|status| status.success())
    });
    let is_reset = reset_connections(server)?;
    if is_clean && is_reset {
        return Ok(());
    }
    Err(io::Error::other("the NFS client may have writes left"))
}

/// Resets the TCP connections to `server`. Returns false if there are some and none was reset.
fn reset_connections(server: SocketAddr) -> io::Result<bool> {
    const LIST_TCP: &str = "-Htn";
    // With `-K`, `ss` lists the connections that it has reset, and silently skips the others.
    const RESET_TCP: &str = "-HtnK";
    let has_connections = run_ss(server, LIST_TCP)?;
    if !has_connections {
        return Ok(true);
    }
    run_ss(server, RESET_TCP)
}

/// Runs `ss` with `options`, and returns whether it prints any connection to `server`.
fn run_ss(server: SocketAddr, options: &str) -> io::Result<bool> {
    let output = Command::new("ss")
        .args([options, "dst", &server.to_string()])
        .output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("ss failed: {}", output.status)));
    }
    Ok(!output.stdout.is_empty())
}

/// Returns the command that remounts `root` read-only, which flushes it. The remount succeeds once
/// no file is open for writing and no page is dirty. It contacts the NFS server only if there is
/// something to flush. It runs in a child process because it can block indefinitely.
fn remount_read_only(root: &Path) -> Command {
    let mut command = Command::new("mount");
    // `-i` skips the helper `mount.nfs`, and `-c` keeps `mount` from resolving the path.
    command
        .args(["-i", "-c", "-o", "remount,ro", "none"])
        .arg(root);
    // The variable selects the classic `mount` system call instead of the newer mount API.
    command
        .env("LIBMOUNT_FORCE_MOUNT2", "always")
        .stderr(Stdio::null());
    command
}
