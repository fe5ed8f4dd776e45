//! Counts a thread's passes over objects, for the tests that bound the cost of each operation.
//!
//! A function that reads, writes or copies a whole object calls [`count`]. Without the feature `test-hooks`, that does nothing.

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
