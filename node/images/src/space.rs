//! Keeps a pull from filling the disk, which the datastore and the pods' logs may share.

use std::fs::File;
use std::io;

const RESERVED_PERCENT: u64 = 2;
const MAX_RESERVED: u64 = 1 << 30;

/// Fails with `StorageFull` if the file system of `file` is down to its reserve.
pub(crate) fn check(file: &File) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    if is_full(bytes(disk.f_blocks), bytes(disk.f_bavail)) {
        return Err(io::Error::new(
            io::ErrorKind::StorageFull,
            "no space left on the image file system",
        ));
    }
    Ok(())
}

fn is_full(total: u64, available: u64) -> bool {
    available < (total / 100 * RESERVED_PERCENT).min(MAX_RESERVED)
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
                super::is_full(total, available),
                expected,
                "{available} of {total}"
            );
        }
    }
}
