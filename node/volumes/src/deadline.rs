//! Threads for operations that a dead NFS server or a failing disk can block indefinitely.
//!
//! The daemon's thread pool is small and shared by all pods, so such an operation gets its own
//! thread, and its caller waits only until a deadline. The operation continues after the deadline.
//! At most one operation of each kind runs for a path. For example:
//!
//! ```text
//! run(MountNfs, /a)   starts a thread, waits 10 s, and fails with Blocked
//! run(MountNfs, /a)   fails with Blocked at once, since the thread is still running
//!                     (the NFS server recovers, and the thread stores its result)
//! run(MountNfs, /a)   returns that result
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use caravel_host::PerHost;
use nix::mount::{MntFlags, umount2};

use crate::error::{Cause, io as failed};

/// The limit on running threads. It applies to each kind of operation separately, so that one kind
/// cannot starve another.
const MAX_THREADS: usize = 256;
const LONG_WAIT: Duration = Duration::from_secs(10);
/// How many callers may block a pool thread for [`LONG_WAIT`]. Further callers get [`SHORT_WAIT`].
const MAX_LONG_WAITERS: usize = 8;
const SHORT_WAIT: Duration = Duration::from_millis(250);
/// A result that no retry has collected is dropped after this time.
const RESULT_TTL: Duration = Duration::from_secs(300);

/// A kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    MountNfs,
    MountLocal,
    /// Mounts or unmounts a volume on a shared file system (NFS, CephFS or GlusterFS).
    Share,
    /// Creates or deletes a volume's directory on a shared file system.
    ShareDirectory,
    SubPath,
    /// Applies `fsGroup` to a CSI volume.
    FsGroup,
    Unmount,
    /// Creates or changes a directory of the local-path provisioner.
    Provision,
    /// Deletes the data of a local-path volume.
    Purge,
    /// Measures a volume for a metrics request.
    Statistics,
    /// The periodic check of a mounted volume.
    Check,
    /// The periodic check of a provisioner's directory.
    FreeSpace,
}

type Key = (Operation, PathBuf);

enum State {
    Running,
    /// The mount is still running, but its pod's directory has been removed, so the mount is undone
    /// when it finishes. The field is the path of that directory.
    Cancelled(PathBuf),
    /// A finished mount of a `local` volume. This state is kept so that retries do not apply
    /// `fsGroup` again, which can be slow.
    Mounted,
    Done(Result<(), Cause>, Instant),
}

// `PerHost` is like `LazyLock`, except that each host of a simulation has its own value.
static OPERATIONS: PerHost<Mutex<BTreeMap<Key, State>>> = PerHost::new(Mutex::default);
static FINISHED: PerHost<Condvar> = PerHost::new(Condvar::new);
static WAITERS: PerHost<AtomicUsize> = PerHost::new(AtomicUsize::default);

fn operations() -> MutexGuard<'static, BTreeMap<Key, State>> {
    OPERATIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `work` on a new thread. `finish` turns its result into the state to keep.
fn start<T>(
    mut all: MutexGuard<'_, BTreeMap<Key, State>>,
    key: &Key,
    work: impl FnOnce() -> T + Send + 'static,
    finish: impl FnOnce(T) -> Option<State> + Send + 'static,
) -> io::Result<()> {
    let running = |(other, state): &(&Key, &State)| {
        other.0 == key.0 && matches!(state, State::Running | State::Cancelled(_))
    };
    if all.iter().filter(running).count() >= MAX_THREADS {
        let why = format!("{MAX_THREADS} such operations are blocked on this node");
        return Err(io::Error::other(why));
    }
    let thread_key = key.clone();
    all.insert(key.clone(), State::Running);
    // Release the lock first. In a simulation, the closure below runs in this thread, and it takes
    // the lock itself.
    drop(all);
    let started = caravel_host::spawn_detached("volume", move || {
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        let mut all = operations();
        if let Some(State::Cancelled(top)) = all.get(&thread_key) {
            let top = top.clone();
            drop(all);
            undo(&thread_key.1, &top);
            operations().remove(&thread_key);
            return;
        }
        match result.ok().and_then(finish) {
            Some(state) => all.insert(thread_key, state),
            None => all.remove(&thread_key),
        };
        FINISHED.notify_all();
    });
    if started.is_err() {
        operations().remove(key);
    }
    started
}

/// Undoes a mount that completed after its pod was removed, and deletes the mount point and its
/// empty parents, up to and including the pod's directory `top`.
fn undo(target: &Path, top: &Path) {
    let _ = umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    // A subPath can be a file.
    let _ = std::fs::remove_file(target);
    for directory in target.ancestors().take_while(|path| path.starts_with(top)) {
        let _ = std::fs::remove_dir(directory);
    }
}

/// Runs `work` and waits for at most ten seconds. [`Cause::Blocked`] means that `work` is still
/// running.
pub(crate) fn run(
    operation: Operation,
    path: &Path,
    work: impl FnOnce() -> Result<(), Cause> + Send + 'static,
) -> Result<(), Cause> {
    let key = (operation, path.to_owned());
    let mut all = operations();
    all.retain(|_, state| !matches!(state, State::Done(_, at) if at.elapsed() > RESULT_TTL));
    let is_running = |all: &mut BTreeMap<Key, State>| matches!(all.get(&key), Some(State::Running));
    if !all.contains_key(&key) {
        let keep = move |result| match (operation, result) {
            (Operation::MountLocal, Ok(())) => Some(State::Mounted),
            (_, result) => Some(State::Done(result, Instant::now())),
        };
        start(all, &key, work, keep).map_err(failed("start an operation on", path))?;
        let may_wait_long = WAITERS.fetch_add(1, Ordering::Relaxed) < MAX_LONG_WAITERS;
        let wait = if may_wait_long { LONG_WAIT } else { SHORT_WAIT };
        let waited = FINISHED.wait_timeout_while(operations(), wait, is_running);
        all = waited.unwrap_or_else(PoisonError::into_inner).0;
        WAITERS.fetch_sub(1, Ordering::Relaxed);
    }
    take_result(&mut all, &key)
}

/// Like [`run`], but never waits. It starts nothing while `limit` operations of this kind are
/// running on paths with the same parent directory as `path`.
pub(crate) fn poll(
    operation: Operation,
    path: &Path,
    limit: usize,
    work: impl FnOnce() -> Result<(), Cause> + Send + 'static,
) -> Result<(), Cause> {
    let key = (operation, path.to_owned());
    let mut all = operations();
    all.retain(|_, state| !matches!(state, State::Done(_, at) if at.elapsed() > RESULT_TTL));
    let siblings = all.iter().filter(|(other, state)| {
        other.0 == operation && other.1.parent() == path.parent() && matches!(state, State::Running)
    });
    if !all.contains_key(&key) && siblings.count() < limit {
        let keep = |result| Some(State::Done(result, Instant::now()));
        start(all, &key, work, keep).map_err(failed("start an operation on", path))?;
        all = operations();
    }
    take_result(&mut all, &key)
}

/// Returns the operation's result, or [`Cause::Blocked`] if there is none yet.
fn take_result(all: &mut BTreeMap<Key, State>, key: &Key) -> Result<(), Cause> {
    match all.get(key) {
        Some(State::Mounted) => return Ok(()),
        Some(State::Done(..)) => {}
        _ => return Err(Cause::Blocked),
    }
    match all.remove(key) {
        Some(State::Done(result, _)) => result,
        _ => Err(Cause::Blocked),
    }
}

/// Drops the results for paths below `top`, which is being removed, and cancels the mounts that are
/// still running there.
pub(crate) fn cancel_below(top: &Path) {
    operations().retain(|(operation, path), state| {
        use Operation::{MountLocal, MountNfs, SubPath};
        let is_below = path.starts_with(top);
        if is_below
            && matches!(
                (operation, &*state),
                (MountLocal | MountNfs | SubPath, State::Running)
            )
        {
            *state = State::Cancelled(top.to_owned());
        }
        !is_below || matches!(state, State::Running | State::Cancelled(_))
    });
}

/// Starts `work` on its own thread at once. The future resolves to its result, or to `None` if the
/// same operation on `path` is still running or no thread is available. Dropping the future does
/// not stop the work.
pub fn detached<T, W>(
    operation: Operation,
    path: &Path,
    work: W,
) -> impl Future<Output = Option<T>> + use<T, W>
where
    T: Send + 'static,
    W: FnOnce() -> T + Send + 'static,
{
    let (key, all) = ((operation, path.to_owned()), operations());
    let (sender, receiver) = tokio::sync::oneshot::channel();
    if !all.contains_key(&key) {
        let _ = start(all, &key, work, |result| {
            let _ = sender.send(result);
            None
        });
    }
    async { receiver.await.ok() }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_blocked_operation_runs_once_and_its_retry_gets_the_result() {
        let (path, other) = (Path::new("/blocked"), Path::new("/other"));
        let (release, gate) = channel::<()>();
        // Pretend that many callers are waiting, so that `run` waits only for `SHORT_WAIT`.
        WAITERS.fetch_add(MAX_LONG_WAITERS, Ordering::Relaxed);
        let first = run(Operation::MountNfs, path, move || {
            let _ = gate.recv();
            Err(Cause::NoFileSystem("nfs"))
        });
        WAITERS.fetch_sub(MAX_LONG_WAITERS, Ordering::Relaxed);
        let retry = || run(Operation::MountNfs, path, || Ok(()));
        assert!(matches!(first, Err(Cause::Blocked)));
        assert!(matches!(retry(), Err(Cause::Blocked)));
        assert!(run(Operation::MountNfs, other, || Ok(())).is_ok());

        drop(release);
        let key = (Operation::MountNfs, path.to_owned());
        drop(FINISHED.wait_while(operations(), |all| matches!(all[&key], State::Running)));
        assert!(matches!(retry(), Err(Cause::NoFileSystem(_))));
        assert!(retry().is_ok());
    }

    #[test]
    fn the_limit_on_concurrent_volume_operations_applies_per_parent_directory() {
        // Returns whether the work has started, and the sender that keeps the work blocked. Work
        // that was not started has dropped its receiver, so the send fails.
        let is_started = |path: &str| {
            let (release, gate) = channel::<()>();
            let work = move || gate.iter().try_for_each(Ok);
            let polled = poll(Operation::ShareDirectory, Path::new(path), 1, work);
            assert!(matches!(polled, Err(Cause::Blocked)));
            (release.send(()).is_ok(), release)
        };
        let all = ["/a/1", "/a/2", "/b/1"].map(is_started);
        assert_eq!(all.map(|(started, _)| started), [true, false, true]);
    }

    #[test]
    fn each_simulated_host_runs_its_own_operations_inline() {
        for seed in [1, 2] {
            let _entered = caravel_host::simulation::Host::new(seed).enter();
            let (sender, receiver) = std::sync::mpsc::channel();
            let mount = move || {
                sender.send(std::thread::current().id()).unwrap();
                Ok(())
            };
            run(Operation::MountLocal, Path::new("/simulated"), mount).unwrap();
            assert_eq!(receiver.try_recv(), Ok(std::thread::current().id()));
        }
    }
}
