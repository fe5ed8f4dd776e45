//! The disk usage of a tree, counted like `du -x`: allocated blocks, hard-linked files once, and no mounted file systems.

use std::collections::HashSet;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags};

use crate::walk::walk;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub bytes: u64,
    pub inodes: u64,
}

/// The usage of everything below `directory`, without the directory itself. Entries that cannot be read count as zero.
pub fn usage(directory: &Path) -> Usage {
    let mut usage = Usage::default();
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let Ok(top) = rustix::fs::open(directory, flags, Mode::empty()) else {
        return usage;
    };
    let mut counted_inodes = HashSet::new();
    let _ = walk(top, |entry| {
        let stat = entry.stat;
        let has_hard_links = entry.file_type() != FileType::Directory && stat.stx_nlink > 1;
        if !entry.is_mount() && (!has_hard_links || counted_inodes.insert(stat.stx_ino)) {
            usage.bytes += stat.stx_blocks * 512;
            usage.inodes += 1;
        }
        Ok(())
    });
    usage
}
