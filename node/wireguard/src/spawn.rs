//! Starts the process's threads, which run until it exits.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::SyncSender;

/// Runs `work` on a new thread, and sends its error or panic to `failures`. A process that lost a
/// thread unnoticed would silently drop packets.
pub(crate) fn thread(
    name: &'static str,
    failures: &SyncSender<io::Error>,
    work: impl FnOnce() -> io::Error + Send + 'static,
) -> io::Result<()> {
    let failures = failures.clone();
    let watched = move || {
        let panicked = |_| io::Error::other(format!("the thread {name} panicked"));
        _ = failures.try_send(catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked));
    };
    caravel_host::spawn_thread(name, watched).map(drop)
}
