//! Tunes jemalloc for two processes. A container's *shim*, its long-lived supervisor, must be
//! small. The *launcher*, a short-lived child of the shim that creates the container, must be fast.
#![allow(unsafe_code)]

use std::ptr::null_mut;

/// Turns off jemalloc's caches and spare pages. A shim allocates so little that they would be a
/// quarter of its memory.
pub const SHIM_SETTINGS: &str = "tcache:false,narenas:1,dirty_decay_ms:0";

/// Makes this process and its forks keep freed pages for reuse. Returns whether jemalloc accepted the setting.
///
/// The launcher needs this: with a shim's settings, each line of the mount table that libcontainer
/// parses costs an `madvise` and a page fault.
pub fn keep_freed_pages() -> bool {
    let name = c"arena.0.dirty_decay_ms";
    let mut never: libc::ssize_t = -1;
    let size = size_of_val(&never);
    let value = (&raw mut never).cast();
    // SAFETY: the name ends with a null byte, and this control reads one `ssize_t`.
    unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), value, size) == 0 }
}

#[cfg(test)]
mod tests {
    #[test]
    fn jemalloc_accepts_the_setting() {
        assert!(super::keep_freed_pages());
    }
}
