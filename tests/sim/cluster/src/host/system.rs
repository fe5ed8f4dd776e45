//! Replaces the C library's `clock_gettime`, `epoll_wait` and `socket`, so that Tokio and all other
//! libraries follow simulated time and cannot reach a real network.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::c_int;
use std::task::Waker;
use std::time::Duration;

/// A run begins at 2030-01-01T00:00:00Z.
const START: i64 = 1_893_456_000;

#[derive(Clone, Copy)]
struct Clocks {
    /// The simulated time since the start.
    elapsed: Duration,
    /// The seconds by which the wall clock is ahead.
    skew_seconds: i64,
}

thread_local! {
    /// A thread that has not called `set_clocks` uses the real clocks.
    static CLOCKS: Cell<Option<Clocks>> = const { Cell::new(None) };
    /// The waker that the next `epoll_wait` wakes.
    static ON_WAIT: Cell<Option<Waker>> = const { Cell::new(None) };
    /// The timeout of the last `epoll_wait`.
    static WAIT: Cell<Option<Duration>> = const { Cell::new(None) };
}

pub fn set_clocks(elapsed: Duration, skew_seconds: i64) {
    CLOCKS.set(Some(Clocks {
        elapsed,
        skew_seconds,
    }));
}

/// Makes the kernel kill the process after this much real time. A timeout in simulated time would
/// not work, because a hung task stops that clock.
pub fn kill_after(seconds: u32) {
    // SAFETY: the call only sets a timer.
    unsafe { libc::alarm(seconds) };
}

/// The CPU time of the child processes that have ended.
pub fn cpu_of_children() -> Duration {
    // SAFETY: all fields are integers, and the call writes one such struct.
    let usage = unsafe {
        let mut usage = std::mem::zeroed::<libc::rusage>();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    Duration::from_secs((usage.ru_utime.tv_sec + usage.ru_stime.tv_sec).unsigned_abs())
}

/// The simulated time since the start of the run, without any clock skew.
pub fn now() -> Duration {
    CLOCKS.get().map_or(Duration::ZERO, |clocks| clocks.elapsed)
}

/// Returns how long Tokio wanted to sleep, if Tokio has called `epoll_wait` since the last call of
/// this function. Tokio's next `epoll_wait` wakes `waker`.
pub fn take_wait(waker: &Waker) -> Option<Duration> {
    ON_WAIT.set(Some(waker.clone()));
    WAIT.take()
}

// SAFETY: it has the signature of the C library's function, which it replaces.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let Some(Clocks {
        elapsed,
        skew_seconds,
    }) = CLOCKS.get()
    else {
        // SAFETY: the arguments are the caller's, for the same call.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    let offset = if clock == libc::CLOCK_REALTIME {
        START + skew_seconds
    } else {
        0
    };
    let simulated = libc::timespec {
        tv_sec: offset + elapsed.as_secs().cast_signed(),
        tv_nsec: elapsed.subsec_nanos().into(),
    };
    // SAFETY: the caller provides room for one timespec.
    unsafe { time.write(simulated) };
    0
}

/// Tokio passes the time until its next timer as `timeout`. This records that time, and returns at
/// once without events.
// SAFETY: it has the signature of the C library's function, which it replaces.
#[unsafe(no_mangle)]
extern "C" fn epoll_wait(_: c_int, _: *mut libc::epoll_event, _: c_int, timeout: c_int) -> c_int {
    // A negative timeout means that there is no timer.
    let wait = u64::try_from(timeout).map_or(Duration::MAX, Duration::from_millis);
    WAIT.set(Some(wait));
    if let Some(waker) = ON_WAIT.take() {
        waker.wake();
    }
    0
}

/// Always fails, so that the simulation cannot reach a real machine.
// SAFETY: it has the signature of the C library's function, which it replaces.
#[unsafe(no_mangle)]
extern "C" fn socket(_: c_int, _: c_int, _: c_int) -> c_int {
    // SAFETY: the pointer is to this thread's errno.
    unsafe { libc::__errno_location().write(libc::ENETUNREACH) };
    -1
}
