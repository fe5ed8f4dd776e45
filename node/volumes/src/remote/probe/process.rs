//! The process that probes whether a remote volume still works:
//! `caravel probe-volume VOLUME [ROOT PATH]...`. `VOLUME` is the mount on the node. Each `ROOT` is
//! a container's root directory, and `PATH` is where that container mounts the volume. The process
//! accesses all these paths, and prints a [`ProbeReport`] as JSON. It is a separate process because
//! a read of a remote volume may block indefinitely.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{
    AtFlags, FileType, Mode, NFS_SUPER_MAGIC, OFlags, ResolveFlags, StatxAttributes, StatxFlags,
    fstatfs, makedev, open, openat, openat2, statx,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::files::space::{self, Space};

/// The name of the subcommand.
pub const COMMAND: &str = "probe-volume";
const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The output of a probe. Errors are errno values.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProbeReport {
    pub volume: Access,
    pub space: Result<Space, i32>,
    /// The result for each `ROOT PATH` pair.
    pub places: Vec<Access>,
}

/// The result of reading one path. A path that does not exist has the default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    /// The device number, if the path is a mount point.
    pub device: Option<u64>,
    pub error: Option<i32>,
    /// Always false if the path could not be read.
    pub is_nfs: bool,
}

impl Access {
    /// Whether the server has invalidated the mount: by a stale handle, a deleted directory, or
    /// Ceph's blocklist. A client that merely cannot reach its servers returns other errors, and
    /// recovers when the servers are back.
    pub fn is_stale(self) -> bool {
        let errno = self.error.map(Errno::from_raw_os_error);
        matches!(errno, Some(Errno::STALE | Errno::NOENT | Errno::SHUTDOWN))
    }
}

/// # Errors
/// The `VOLUME` argument is missing, or the result cannot be printed.
pub fn main(arguments: &[OsString]) -> io::Result<()> {
    let (volume, places) = arguments.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let report = read(volume.as_ref(), places);
    Ok(serde_json::to_writer(io::stdout(), &report)?)
}

fn read(volume: &Path, places: &[OsString]) -> ProbeReport {
    let errno_of = |error: io::Error| error.raw_os_error().unwrap_or(nix::libc::ENOTDIR);
    let (pairs, _) = places.as_chunks::<2>();
    ProbeReport {
        volume: access(open(volume, PATH_ONLY, Mode::empty())),
        space: space::of(volume).map_err(errno_of),
        places: Vec::from_iter(
            pairs
                .iter()
                .map(|[root, path]| access(open_inside(root.as_ref(), path.as_ref()))),
        ),
    }
}

/// Opens `path` without escaping `root`, since a container controls the symlinks below it.
fn open_inside(root: &Path, path: &Path) -> Result<OwnedFd, Errno> {
    let root = open(root, PATH_ONLY, Mode::empty())?;
    let confined = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    openat2(root, path, PATH_ONLY, Mode::empty(), confined)
}

fn access(opened: Result<OwnedFd, Errno>) -> Access {
    let mut device = None;
    let on_nfs = match opened {
        Ok(file) => query_server(&file, &mut device),
        Err(errno @ (Errno::STALE | Errno::NOTCONN | Errno::SHUTDOWN)) => Err(errno),
        // Other errors say nothing about the mount: the container may have exited, or changed its
        // root directory.
        Err(_) => Ok(false),
    };
    // `EACCES` is not a failure: a `root_squash` export may deny access to the node's root user,
    // and still allow it to a container's user.
    let error = on_nfs.err().filter(|errno| *errno != Errno::ACCESS);
    Access {
        device,
        error: error.map(Errno::raw_os_error),
        is_nfs: on_nfs.unwrap_or(false),
    }
}

/// Forces a round trip to the server, and returns whether the file is on NFS. Sets `device` if the
/// file is a mount point. A directory is opened but not listed, because on CephFS a listing would
/// invalidate other clients' caches of the directory's files.
fn query_server(file: &OwnedFd, device: &mut Option<u64>) -> Result<bool, Errno> {
    let stat = |sync| {
        statx(
            file,
            "",
            AtFlags::EMPTY_PATH | sync,
            StatxFlags::BASIC_STATS,
        )
    };
    let cached = stat(AtFlags::STATX_DONT_SYNC)?;
    if cached.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        *device = Some(makedev(cached.stx_dev_major, cached.stx_dev_minor));
    }
    let current = stat(AtFlags::STATX_FORCE_SYNC)?;
    if FileType::from_raw_mode(current.stx_mode.into()) == FileType::Directory {
        openat(file, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    }
    Ok(fstatfs(file)?.f_type == NFS_SUPER_MAGIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_resolved_inside_its_root() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/proc", root.path().join("link")).unwrap();
        let inside = root.path().to_str().unwrap();
        // These are three `ROOT PATH` pairs. The last two try to escape from their root.
        let places = ["/", "/proc", inside, "/link", inside, "../../../../proc"];
        let report = read(root.path(), &places.map(OsString::from));
        assert!(report.space.is_ok() && report.places[0].device.is_some());
        assert_eq!(report.places[1..], [Access::default(); 2]);
    }
}
