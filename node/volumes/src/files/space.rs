//! The capacity and free space of the file system at a path. In a directory with a project quota,
//! the kernel reports the capacity and free space of the quota instead.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Capacity and usage, in bytes or in inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts {
    pub total: u64,
    /// The amount that is available to unprivileged users.
    pub available: u64,
    pub used: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// Identifies the file system on this node.
    pub device: u64,
    pub bytes: Amounts,
    pub inodes: Amounts,
    pub read_only: bool,
}

/// Measures the file system that contains `directory`. This blocks while the file system does not
/// respond, so for a pod's volume use `probe::space`, which has a timeout.
///
/// # Errors
/// The path does not exist, or is not a directory.
pub fn of(directory: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(directory)?;
    let found = directory.metadata()?;
    if !found.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    Ok(Space {
        device: found.dev(),
        bytes: Amounts {
            total: bytes(stat.f_blocks),
            available: bytes(stat.f_bavail),
            used: bytes(stat.f_blocks.saturating_sub(stat.f_bfree)),
        },
        inodes: Amounts {
            total: stat.f_files,
            available: stat.f_ffree,
            used: stat.f_files.saturating_sub(stat.f_ffree),
        },
        read_only: stat.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY),
    })
}
