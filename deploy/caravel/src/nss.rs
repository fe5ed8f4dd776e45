//! Name lookups in the statically linked program (ADR 18).
//!
//! Static glibc has the `files` and `dns` sources built in. For any other source in `/etc/nsswitch.conf` (`resolve`, `mdns4`, `sss`) it
//! loads a module and a second C library from the machine, which crashes if the two versions differ.

/// Restricts lookups to the built-in sources. Call it before the first lookup and the first thread.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[allow(unsafe_code)]
pub fn use_built_in_sources() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    for (database, sources) in [
        (c"hosts", c"files dns"),
        (c"services", c"files"),
        (c"passwd", c"files"),
        (c"group", c"files"),
        (c"initgroups", c"files"),
    ] {
        // SAFETY: declared as in <nss.h>; both arguments are NUL-terminated and static.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}

/// A dynamically linked program follows `/etc/nsswitch.conf`.
#[cfg(not(all(target_env = "gnu", target_feature = "crt-static")))]
pub fn use_built_in_sources() {}
