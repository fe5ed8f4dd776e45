//! Checks that `barrier.c` is linked in place of the C library's `sync_file_range`. The replacement
//! calls `fdatasync`, which makes sled's writes durable.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_uint};
use std::os::fd::AsRawFd as _;

unsafe extern "C" {
    // SAFETY: declared as in <fcntl.h>. It reads no memory, and fails for a descriptor that is not open.
    safe fn sync_file_range(file: c_int, offset: i64, bytes: i64, flags: c_uint) -> c_int;
}

#[test]
fn the_replacement_is_called() {
    let file = tempfile::tempfile().unwrap();
    // The real system call rejects these flags.
    assert_eq!(sync_file_range(file.as_raw_fd(), 0, 0, c_uint::MAX), 0);
    assert_eq!(sync_file_range(-1, 0, 0, 0), -1);
}
