//! Runs code inside another network namespace.
//!
//! A thread that has entered a namespace must not return to a pool, so each call starts a new
//! thread with its own single-threaded runtime. The thread runs until its work returns, even if the
//! caller is cancelled.

use std::fs::File;
use std::future::Future;
use std::io;
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};

/// A new network namespace, which lasts as long as the file is open.
pub(crate) async fn create() -> io::Result<File> {
    const OWN: &str = "/proc/thread-self/ns/net";
    let unshared = within(Path::new(OWN), || async {
        unshare(CloneFlags::CLONE_NEWNET)?;
        File::open(OWN)
    });
    unshared.await?
}

/// Runs `work` on a fresh thread inside the namespace at `path` and returns its result.
///
/// # Errors
/// When the namespace cannot be opened or entered, or the thread cannot be started.
pub async fn within<T, F, Fut>(path: &Path, work: F) -> io::Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = T>,
{
    let file = caravel_host::blocking(|| File::open(path))?;
    let (done, result) = tokio::sync::oneshot::channel();
    caravel_host::spawn_thread("netns", move || {
        let outcome = (|| {
            setns(&file, CloneFlags::CLONE_NEWNET)?;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            Ok(runtime.block_on(work()))
        })();
        // The send fails only if the caller was cancelled.
        let _ = done.send(outcome);
    })?;
    result
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the namespace thread panicked")))
}
