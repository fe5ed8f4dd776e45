//! The threads that a backup job starts.

/// Runs `first` in this thread and `second` in another, and waits for both.
pub(crate) fn in_parallel<A, B: Send>(
    first: impl FnOnce() -> A,
    second: impl FnOnce() -> B + Send,
) -> (A, B) {
    std::thread::scope(|scope| {
        let thread = scope.spawn(second);
        let first = first();
        match thread.join() {
            Ok(second) => (first, second),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Waits on a detached thread for a killed program that is blocked on a file system. The thread
/// exits when the file system responds again.
pub(crate) fn reaper(wait: impl FnOnce() + Send + 'static) {
    let _ = caravel_host::spawn_detached("volume-reaper", wait);
}
