//! Measures the memory that a call allocates and the CPU time that it uses, on the calling thread.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    /// The most bytes that were in use at one time.
    pub peak: usize,
    /// The sum of all allocations, in bytes.
    pub total: usize,
    pub time: Duration,
}

thread_local! {
    /// The bytes in use now, followed by the running values of `Cost::peak` and `Cost::total`.
    static BYTES: Cell<[usize; 3]> = const { Cell::new([0; 3]) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: both methods pass their arguments on to the system's allocator, and the counter never allocates.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let [used, peak, total] = BYTES.get();
        let used = used + layout.size();
        BYTES.set([used, peak.max(used), total + layout.size()]);
        // SAFETY: the caller's guarantees are those that `System` needs.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        let [used, peak, total] = BYTES.get();
        BYTES.set([used.saturating_sub(layout.size()), peak, total]);
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

fn cpu_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `time` is a valid place for the result.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

pub(crate) fn of<T>(call: impl FnOnce() -> T) -> (T, Cost) {
    BYTES.set([0; 3]);
    let start = cpu_time();
    let result = call();
    let ([_, peak, total], time) = (BYTES.get(), cpu_time() - start);
    (result, Cost { peak, total, time })
}

#[cfg(test)]
mod tests {
    #[test]
    fn peak_and_total_are_counted() {
        let (_, cost) =
            super::of(|| (0..3).for_each(|_| drop(std::hint::black_box(vec![1u8; 1000]))));
        assert_eq!((cost.peak, cost.total), (1000, 3000));
    }
}
