//! The size and the free space of the file system at a path. In a directory with a project quota, the kernel reports the quota's.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Bytes, or inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts {
    pub total: u64,
    /// To users other than root.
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

/// Blocks while the file system does not respond, so a volume is measured with `probe::space`.
///
/// # Errors
/// The path does not exist, or is not a directory.
pub fn of(directory: &Path) -> io::Result<Space> {
    let it = rustix::fs::statvfs(directory)?;
    let found = directory.metadata()?;
    if !found.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    let bytes = |blocks: u64| blocks.saturating_mul(it.f_frsize);
    Ok(Space {
        device: found.dev(),
        bytes: Amounts {
            total: bytes(it.f_blocks),
            available: bytes(it.f_bavail),
            used: bytes(it.f_blocks.saturating_sub(it.f_bfree)),
        },
        inodes: Amounts {
            total: it.f_files,
            available: it.f_ffree,
            used: it.f_files.saturating_sub(it.f_ffree),
        },
        read_only: it.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY),
    })
}
