//! Reports each poll of an async task that uses more than 25 ms of CPU, with the poll's stack
//! trace. This watchdog is for debug builds in tests.
//!
//! Tokio's poll hooks are unstable, so the watchdog takes samples instead: a timer on each thread's
//! CPU clock raises SIGPROF every 10 ms. Time that a thread waits for a core is therefore not
//! counted.
//!
//! 1. `start` opens the report file and installs the signal handler, once for the process.
//! 2. `watch_thread` starts the timer of each runtime thread, and `release_thread` deletes it.
//! 3. The handler `on_timer` takes a `Sample` of the running task. `Poll` groups the consecutive
//!    samples that fall into one poll, and says when that poll has taken too long.
//! 4. `report` appends the stack's addresses to the file. `tests/slow-polls` turns them into
//!    function names.
#![allow(unsafe_code)]

mod poll;

use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::io::{self, Cursor, Write as _};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use poll::{Poll, Sample};

/// The environment variable that names the file that reports are appended to.
const REPORT_FILE_VARIABLE: &str = "CARAVEL_SLOW_POLLS";
const SAMPLE_PERIOD: libc::timespec = libc::timespec {
    tv_sec: 0,
    tv_nsec: 10_000_000,
};
const MAX_STACK_FRAMES: usize = 400;

static REPORT_FILE: OnceLock<File> = OnceLock::new();
/// Where the program is mapped, which differs from process to process.
static LOAD_ADDRESS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static TIMER: Cell<Option<libc::timer_t>> = const { Cell::new(None) };
    /// The poll in which this thread's latest sample was taken.
    static POLL: Cell<Option<Poll>> = const { Cell::new(None) };
}

/// Watches the workers of all runtimes that are built later, if this is a debug build and
/// `CARAVEL_SLOW_POLLS` names a file.
pub fn start_from_environment() -> io::Result<()> {
    match std::env::var_os(REPORT_FILE_VARIABLE) {
        Some(path) if cfg!(debug_assertions) && !path.is_empty() => start(Path::new(&path)),
        _ => Ok(()),
    }
}

fn start(reports: &Path) -> io::Result<()> {
    let file = OpenOptions::new().create(true).append(true).open(reports)?;
    // SAFETY: all zeros are a valid `Dl_info`, and `dladdr` writes nothing else.
    let program = unsafe {
        let mut info: libc::Dl_info = std::mem::zeroed();
        libc::dladdr((&raw const REPORT_FILE).cast(), &mut info);
        info
    };
    LOAD_ADDRESS.store(program.dli_fbase as usize, Ordering::Relaxed);
    // The first call loads the unwinder, which a signal handler must not do.
    backtrace(&mut [0; MAX_STACK_FRAMES]);
    // SAFETY: all zeros are a valid `sigaction`, and the handler neither allocates nor locks.
    let failed = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_timer as *const () as usize;
        action.sa_flags = libc::SA_RESTART;
        libc::sigaction(libc::SIGPROF, &action, std::ptr::null_mut()) != 0
    };
    if failed {
        return Err(io::Error::last_os_error());
    }
    REPORT_FILE.get_or_init(|| file);
    Ok(())
}

/// Starts the calling thread's sampling timer, if the watchdog is enabled.
pub(crate) fn watch_thread() {
    if REPORT_FILE.get().is_none() {
        return;
    }
    // Tokio's thread-local state allocates at its first use, which must not happen in the signal
    // handler. So take one sample here, and discard it.
    Sample::take(Duration::ZERO);
    let every = libc::itimerspec {
        it_interval: SAMPLE_PERIOD,
        it_value: SAMPLE_PERIOD,
    };
    // SAFETY: all zeros are a valid `sigevent`, and each pointer is to a local that outlives its call.
    unsafe {
        let mut event: libc::sigevent = std::mem::zeroed();
        event.sigev_notify = libc::SIGEV_THREAD_ID;
        event.sigev_signo = libc::SIGPROF;
        event.sigev_notify_thread_id = libc::gettid();
        let mut timer = std::ptr::null_mut();
        if libc::timer_create(libc::CLOCK_THREAD_CPUTIME_ID, &mut event, &mut timer) == 0 {
            libc::timer_settime(timer, 0, &every, std::ptr::null_mut());
            TIMER.set(Some(timer));
        }
    }
}

/// Forgets the current poll when a worker parks. The kernel checks CPU timers only at a clock tick,
/// so a worker that runs in short bursts between ticks, as Raft's does, can use a lot of CPU
/// between two samples. Those samples must not be mistaken for one long poll.
pub(crate) fn end_poll() {
    POLL.set(None);
}

pub(crate) fn release_thread() {
    if let Some(timer) = TIMER.take() {
        // SAFETY: this thread created the timer, and deletes it once.
        unsafe { libc::timer_delete(timer) };
    }
}

/// Handles SIGPROF on the sampled thread. It must not allocate or lock, and must restore `errno`.
extern "C" fn on_timer(_signal: libc::c_int) {
    // SAFETY: the pointer is to this thread's `errno`, which the interrupted code may be about to read.
    let errno = unsafe { *libc::__errno_location() };
    let mut poll =
        Sample::take(cpu_time()).map(|sample| Poll::continue_or_begin(POLL.get(), sample));
    if let Some(used) = poll.as_mut().and_then(Poll::cpu_time_to_report) {
        // A report that cannot be written has nowhere else to go.
        let _ = report(used);
    }
    POLL.set(poll);
    // SAFETY: as above.
    unsafe { *libc::__errno_location() = errno };
}

fn cpu_time() -> Duration {
    // The initial value does not matter, since `clock_gettime` overwrites it.
    let mut time = SAMPLE_PERIOD;
    // SAFETY: the pointer is to a local.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    Duration::from_secs(time.tv_sec.unsigned_abs())
        + Duration::from_nanos(time.tv_nsec.unsigned_abs())
}

/// Appends a line with the milliseconds used, and then the return addresses as offsets in the
/// executable, innermost first. It uses a single write, because several processes share the file.
fn report(used: Duration) -> io::Result<()> {
    let mut frames = [0; MAX_STACK_FRAMES];
    // The line is built on the stack. Each number needs at most 20 bytes with its separator.
    let mut line = Cursor::new([0_u8; 20 * (MAX_STACK_FRAMES + 2)]);
    write!(line, "{}", used.as_millis())?;
    let base = LOAD_ADDRESS.load(Ordering::Relaxed);
    for address in backtrace(&mut frames) {
        write!(line, " {:#x}", address.wrapping_sub(base))?;
    }
    writeln!(line)?;
    let length = usize::try_from(line.position()).unwrap_or(0);
    REPORT_FILE
        .get()
        .map_or(Ok(()), |mut file| file.write_all(&line.get_ref()[..length]))
}

fn backtrace(frames: &mut [usize; MAX_STACK_FRAMES]) -> &[usize] {
    // SAFETY: the buffer has room for `MAX_STACK_FRAMES` pointers.
    let count =
        unsafe { libc::backtrace(frames.as_mut_ptr().cast(), MAX_STACK_FRAMES as libc::c_int) };
    &frames[..usize::try_from(count).unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spin(milliseconds: u64) {
        let end = cpu_time() + Duration::from_millis(milliseconds);
        while cpu_time() < end {
            (0..10_000).for_each(|number| _ = std::hint::black_box(number));
        }
    }

    /// Imitates short polls that all fall between clock ticks, by blocking the signal. Only
    /// `end_poll` keeps the samples before and after them from counting as one long poll.
    async fn unsampled_polls() {
        let mask = |how| {
            // SAFETY: all zeros are a valid `sigset_t`, and the pointers are to that local.
            unsafe {
                let mut set = std::mem::zeroed();
                libc::sigaddset(&mut set, libc::SIGPROF);
                libc::pthread_sigmask(how, &set, std::ptr::null_mut());
            }
        };
        // Take the first sample.
        // SAFETY: the signal has a handler.
        unsafe { libc::raise(libc::SIGPROF) };
        mask(libc::SIG_BLOCK);
        for _ in 0..30 {
            spin(5);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // Within one poll, Tokio's cooperative budget only falls, which is how `Poll` recognizes a
        // continued poll. Lower the budget, so that the second sample looks like a continuation.
        for _ in 0..10 {
            tokio::task::coop::consume_budget().await;
        }
        mask(libc::SIG_UNBLOCK);
    }

    #[test]
    fn only_a_long_poll_on_a_worker_is_reported() {
        let file = tempfile::NamedTempFile::new().unwrap();
        start(file.path()).unwrap();
        let reports = || std::fs::read_to_string(file.path()).unwrap();
        let runtime = crate::runtime("test", 1).unwrap();
        // None of this may be reported: unsampled polls, many short polls, and blocking work.
        let harmless = runtime.spawn(async {
            unsampled_polls().await;
            for _ in 0..60 {
                spin(5);
                tokio::task::yield_now().await;
            }
            crate::blocking(|| spin(200));
            crate::spawn_blocking(|| spin(200)).await;
        });
        runtime.block_on(harmless).unwrap();
        assert_eq!(reports(), "");
        let path = file.path().to_owned();
        // This task never yields, and spins until it has been reported.
        let slow = runtime.spawn(async move {
            let limit = cpu_time() + Duration::from_secs(10);
            while std::fs::metadata(&path).unwrap().len() == 0 && cpu_time() < limit {
                spin(50);
            }
        });
        runtime.block_on(slow).unwrap();
        // The report has a duration and several stack frames.
        assert!(reports().split(' ').count() > 5, "{}", reports());
    }
}
