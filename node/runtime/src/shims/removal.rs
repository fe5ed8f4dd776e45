//! Keeps an exec from starting while its container is being removed. Otherwise libcontainer would
//! create the container's cgroups again, and nothing would delete them.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a removal waits for execs that are starting. An exec that hangs must not keep a pod
/// from being deleted.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// A lock on a container's directory.
pub struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file does not release the lock while a forked child has the descriptor too.
        let _ = self.0.unlock();
    }
}

/// Postpones the container's removal until the lock is dropped. An exec calls this before it
/// starts. Returns `None` if the container is being removed, or is already gone, which its missing
/// spec file shows.
pub fn postpone(dir: &Path) -> Option<Lock> {
    let file = File::open(dir).ok()?;
    file.try_lock_shared().ok()?;
    dir.join(crate::disk::paths::SPEC)
        .exists()
        .then_some(Lock(file))
}

/// Begins a removal: waits for the execs that are starting, and keeps new execs from starting. This
/// function blocks.
pub fn begin(dir: &Path) -> Option<Lock> {
    let (file, since) = (File::open(dir).ok()?, Instant::now());
    while file.try_lock().is_err() && since.elapsed() < MAX_WAIT {
        std::thread::sleep(Duration::from_millis(10));
    }
    Some(Lock(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_exec_starts_once_the_removal_has_begun() {
        let dir = tempfile::tempdir().unwrap();
        let spec = dir.path().join(crate::disk::paths::SPEC);
        std::fs::write(&spec, "").unwrap();
        assert!(postpone(dir.path()).zip(postpone(dir.path())).is_some());
        let removing = begin(dir.path());
        assert!(postpone(dir.path()).is_none());
        std::fs::remove_file(spec).unwrap();
        drop(removing);
        assert!(postpone(dir.path()).is_none());
    }
}
