//! Replaces the C library's `getrandom` with a seeded generator (SplitMix64), so that runs are
//! reproducible.
//!
//! The standard library and the `getrandom` crate get their random bytes from that function, and
//! both allow a program to replace it. This covers openraft's election timeouts, the keys of hash
//! maps, the order in which Tokio wakes waiting tasks, and cryptographic keys and nonces. A process
//! that simulates one seed on one thread therefore does the same in every run.

use std::ffi::{c_uint, c_void};
use std::sync::atomic::{AtomicU64, Ordering};

static STATE: AtomicU64 = AtomicU64::new(0);

pub fn set_seed(seed: u64) {
    STATE.store(mix(seed.wrapping_add(1)), Ordering::SeqCst);
}

/// SplitMix64's finalizer.
fn mix(state: u64) -> u64 {
    let state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

/// Fills `buffer` as getrandom(2) does, but with bytes that depend only on the seed.
#[allow(unsafe_code)]
// SAFETY: this is the program's only symbol of this name, and it has the signature of the C
// library's function that it replaces.
#[unsafe(no_mangle)]
extern "C" fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize {
    if length == 0 {
        return 0;
    }
    // SAFETY: by getrandom's contract the caller owns `length` writable bytes at `buffer`.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for chunk in bytes.chunks_mut(8) {
        let state = STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::SeqCst);
        chunk.copy_from_slice(&mix(state).to_le_bytes()[..chunk.len()]);
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}
