//! Replaces the C library's `sync_file_range` with `fdatasync`, in the whole program. Only sled calls it.
//!
//! sled takes a write to be durable once `sync_file_range` has returned: it records that in later segments, and overwrites the segments
//! that the write replaces. But that call flushes neither the drive's cache nor the file's metadata, so a power failure could keep the
//! later writes and lose the first. A sync of our own comes too late: one batch spans several segments, and sled also moves pages on
//! a thread of its own. The linker prefers the program's definition to the library's.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_uint};

unsafe extern "C" {
    // SAFETY: declared as in <unistd.h>. It reads no memory, and fails for a descriptor that is not open.
    safe fn fdatasync(file: c_int) -> c_int;
}

// SAFETY: the signature is that of <fcntl.h>, errors are reported in the same way, and it syncs all that the original would.
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(file: c_int, _offset: i64, _bytes: i64, _flags: c_uint) -> c_int {
    #[cfg(test)]
    tests::CALLS.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
    fdatasync(file)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    pub static CALLS: AtomicUsize = AtomicUsize::new(0);

    #[test]
    fn sled_syncs_through_the_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::open(dir.path()).unwrap();
        let before = CALLS.load(SeqCst);
        db.insert("key", "value").unwrap();
        db.flush().unwrap();
        assert!(CALLS.load(SeqCst) > before);
    }
}
