//! Counts how often a thread parses, encodes or copies a whole API object. Tests use the counts to
//! bound the cost of each operation.
//!
//! Each function that makes such a *pass* over an object calls [`count`]. Without the feature
//! `test-hooks`, `count` does nothing.

#[derive(Clone, Copy)]
pub enum Pass {
    /// From bytes to a type.
    Parse,
    /// From a type to bytes.
    Encode,
    /// To a `serde_json::Value`.
    Tree,
    Clone,
    /// Between JSON and protobuf.
    Transcode,
}

#[cfg(feature = "test-hooks")]
thread_local! {
    static COUNTS: std::cell::RefCell<[usize; 5]> = const { std::cell::RefCell::new([0; 5]) };
}

#[cfg(feature = "test-hooks")]
pub fn count(pass: Pass) {
    COUNTS.with_borrow_mut(|counts| counts[pass as usize] += 1);
}

#[cfg(not(feature = "test-hooks"))]
#[inline]
pub fn count(_: Pass) {}

/// Returns this thread's counts in the order of [`Pass`], and resets them.
#[cfg(feature = "test-hooks")]
pub fn take() -> [usize; 5] {
    COUNTS.take()
}
