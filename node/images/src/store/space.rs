//! Keeps an image pull from filling the disk, which the datastore and the pods' logs may share.

use std::io;
use std::os::fd::AsFd;

const RESERVED_PERCENT: u64 = 2;
const MAX_RESERVED: u64 = 1 << 30;
const MAX_RESERVED_INODES: u64 = 1 << 16;

/// Fails with `StorageFull` if the file system of `file` has fewer free bytes or inodes than its
/// reserve. The reserve is `RESERVED_PERCENT` of the total, up to `MAX_RESERVED` bytes or
/// `MAX_RESERVED_INODES` inodes.
pub(crate) fn ensure_free(file: impl AsFd) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    if is_full(bytes(disk.f_blocks), bytes(disk.f_bavail), MAX_RESERVED)
        || is_full(disk.f_files, disk.f_favail, MAX_RESERVED_INODES)
    {
        return Err(io::Error::new(
            io::ErrorKind::StorageFull,
            "no space left on the image file system",
        ));
    }
    Ok(())
}

fn is_full(total: u64, available: u64, max_reserved: u64) -> bool {
    available < (total / 100 * RESERVED_PERCENT).min(max_reserved)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_reserve_is_two_percent_up_to_a_gibibyte() {
        for (total, available, expected) in [
            (1000, 20, false),
            (1000, 19, true),
            (1 << 40, 1 << 30, false),
            (1 << 40, 1 << 29, true),
            (0, 0, false),
        ] {
            assert_eq!(
                super::is_full(total, available, super::MAX_RESERVED),
                expected,
                "{available} of {total}"
            );
        }
    }
}
