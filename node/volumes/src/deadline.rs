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
//!
//! `run` waits as shown, `poll` never waits, and `detached` returns a future.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use caravel_host::PerHost;
use nix::mount::{MntFlags, umount2};

use crate::error::{self, Cause};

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
    /// Opens the device of a raw block volume.
    HoldDevice,
    /// Closes the devices of a pod's raw block volumes.
    ReleaseDevices,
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
    /// The result, which waits for a caller to collect it, and the time at which it was stored.
    Done(Result<(), Cause>, Instant),
}

// `PerHost` is like `LazyLock`, except that each machine that a test simulates has its own value.
static OPERATIONS: PerHost<Mutex<BTreeMap<Key, State>>> = PerHost::new(Mutex::default);
/// Wakes the callers of [`run`] when an operation finishes.
static FINISHED: PerHost<Condvar> = PerHost::new(Condvar::new);
/// The number of callers that are waiting in [`run`].
static WAITERS: PerHost<AtomicUsize> = PerHost::new(AtomicUsize::default);

fn drop_expired_results(table: &mut BTreeMap<Key, State>) {
    table.retain(|_, state| !matches!(state, State::Done(_, at) if at.elapsed() > RESULT_TTL));
}

fn operations() -> MutexGuard<'static, BTreeMap<Key, State>> {
    OPERATIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `work` on a new thread. `table` is the locked table of operations, and this function
/// releases the lock. `final_state` turns the result into the state to keep, or into `None` to keep
/// nothing.
fn start<T>(
    mut table: MutexGuard<'_, BTreeMap<Key, State>>,
    key: &Key,
    work: impl FnOnce() -> T + Send + 'static,
    final_state: impl FnOnce(T) -> Option<State> + Send + 'static,
) -> io::Result<()> {
    let (operation, _) = key;
    let has_thread_of_same_kind = |((other, _), state): &(&Key, &State)| {
        other == operation && matches!(state, State::Running | State::Cancelled(_))
    };
    if table.iter().filter(has_thread_of_same_kind).count() >= MAX_THREADS {
        let why = format!("{MAX_THREADS} such operations are blocked on this node");
        return Err(io::Error::other(why));
    }
    let thread_key = key.clone();
    table.insert(key.clone(), State::Running);
    // Release the lock first. In a simulation, the closure below runs in this thread, and it takes
    // the lock itself.
    drop(table);
    let started = caravel_host::spawn_detached("volume", move || {
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        let mut table = operations();
        // The pod was removed while `work` ran. Undo the mount, without holding the lock.
        if let Some(State::Cancelled(pod_dir)) = table.get(&thread_key) {
            let pod_dir = pod_dir.clone();
            drop(table);
            let (_, target) = &thread_key;
            undo(target, &pod_dir);
            operations().remove(&thread_key);
            return;
        }
        // If `work` panicked, the entry is removed, so that a retry starts the operation again.
        let state = match result {
            Ok(result) => final_state(result),
            Err(_panic) => None,
        };
        match state {
            Some(state) => table.insert(thread_key, state),
            None => table.remove(&thread_key),
        };
        FINISHED.notify_all();
    });
    if started.is_err() {
        operations().remove(key);
    }
    started
}

/// Undoes a mount that completed after its pod was removed, and deletes the mount point and its
/// empty parents, up to and including the pod's directory `pod_dir`.
fn undo(target: &Path, pod_dir: &Path) {
    let _ = umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    // A subPath can be a file.
    let _ = std::fs::remove_file(target);
    for directory in target
        .ancestors()
        .take_while(|path| path.starts_with(pod_dir))
    {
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
    let mut table = operations();
    drop_expired_results(&mut table);
    let is_running =
        |table: &mut BTreeMap<Key, State>| matches!(table.get(&key), Some(State::Running));
    // Only the call that starts the operation waits. A retry just checks for the result.
    if !table.contains_key(&key) {
        let final_state = move |result| match (operation, result) {
            (Operation::MountLocal, Ok(())) => Some(State::Mounted),
            (_, result) => Some(State::Done(result, Instant::now())),
        };
        start(table, &key, work, final_state).map_err(error::io("start an operation on", path))?;
        let may_wait_long = WAITERS.fetch_add(1, Ordering::Relaxed) < MAX_LONG_WAITERS;
        let wait = if may_wait_long { LONG_WAIT } else { SHORT_WAIT };
        let waited = FINISHED.wait_timeout_while(operations(), wait, is_running);
        table = waited.unwrap_or_else(PoisonError::into_inner).0;
        WAITERS.fetch_sub(1, Ordering::Relaxed);
    }
    take_result(&mut table, &key)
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
    let mut table = operations();
    drop_expired_results(&mut table);
    let siblings = table.iter().filter(|((other, other_path), state)| {
        *other == operation
            && other_path.parent() == path.parent()
            && matches!(state, State::Running)
    });
    if !table.contains_key(&key) && siblings.count() < limit {
        let final_state = |result| Some(State::Done(result, Instant::now()));
        start(table, &key, work, final_state).map_err(error::io("start an operation on", path))?;
        table = operations();
    }
    take_result(&mut table, &key)
}

/// Returns the operation's result, or [`Cause::Blocked`] if there is none yet. A `Done` result is
/// removed, so that the next call starts the operation again. `Mounted` stays.
fn take_result(table: &mut BTreeMap<Key, State>, key: &Key) -> Result<(), Cause> {
    match table.get(key) {
        Some(State::Mounted) => return Ok(()),
        Some(State::Done(..)) => {}
        _ => return Err(Cause::Blocked),
    }
    match table.remove(key) {
        Some(State::Done(result, _)) => result,
        _ => Err(Cause::Blocked),
    }
}

/// Drops the results for paths below `pod_dir`, which is being removed, and cancels the mounts that
/// are still running there.
pub(crate) fn cancel_below(pod_dir: &Path) {
    operations().retain(|(operation, path), state| {
        use Operation::{MountLocal, MountNfs, SubPath};
        let is_below = path.starts_with(pod_dir);
        let is_running_mount = matches!(
            (operation, &*state),
            (MountLocal | MountNfs | SubPath, State::Running)
        );
        if is_below && is_running_mount {
            *state = State::Cancelled(pod_dir.to_owned());
        }
        // Below `pod_dir`, keep only the entries whose thread is still running.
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
    let key = (operation, path.to_owned());
    let table = operations();
    // If the work does not start, `sender` is dropped, and the future resolves to `None`.
    let (sender, receiver) = tokio::sync::oneshot::channel();
    if !table.contains_key(&key) {
        let _ = start(table, &key, work, |result| {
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

        // Unblock the operation. One retry collects its error, and the next retry runs anew.
        drop(release);
        let key = (Operation::MountNfs, path.to_owned());
        drop(FINISHED.wait_while(operations(), |table| matches!(table[&key], State::Running)));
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
        let attempts = ["/a/1", "/a/2", "/b/1"].map(is_started);
        assert_eq!(attempts.map(|(started, _)| started), [true, false, true]);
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
