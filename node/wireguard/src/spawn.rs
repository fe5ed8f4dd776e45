//! Starts the process's threads. They end with the process.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::SyncSender;

/// When `work` fails or panics, `failures` is told: without one of its threads, the process would drop packets in silence.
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
