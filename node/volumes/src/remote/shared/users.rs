//! Lets several pods use one client, so that they have one page cache and see each other's locks.
//!
//! Each user's *home* has a bind mount of the client's file system, and links to the client's files.
//! All homes are therefore alike, and any of them can abort the client or be the last to stop it.
//! The number of hard links to the file `live` is the number of users.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::{cgroup, fuse};

/// A marker file in the home. It exists from the completion of a mount until an abort or an
/// unmount, and is empty unless another user has aborted the client.
const LIVE_MARKER: &str = "live";

/// Makes `home` the only user of its new client.
pub(super) fn mark_live(home: &Path) -> io::Result<()> {
    File::create_new(home.join(LIVE_MARKER)).map(drop)
}

/// Returns the number of the client's users, or zero if it was aborted or `home` has left it.
pub(super) fn count(home: &Path) -> u64 {
    let marker = fs::metadata(home.join(LIVE_MARKER)).ok();
    let marker = marker.filter(|marker| marker.len() == 0);
    marker.map_or(0, |marker| marker.nlink())
}

/// Makes `home` a user of the client at `other`. The marker is linked first, so that the cleanup of
/// an interrupted call does not take the client for its own.
pub(super) fn add(home: &Path, other: &Path) -> io::Result<()> {
    fs::hard_link(other.join(LIVE_MARKER), home.join(LIVE_MARKER))?;
    for name in [fuse::PID_FILE, fuse::LOG_FILE, cgroup::LINK] {
        // An NFS client has none of these files.
        unless_missing(fs::hard_link(other.join(name), home.join(name)))?;
    }
    Ok(())
}

/// Undoes [`add`], in reverse order.
pub(super) fn remove(home: &Path) -> io::Result<()> {
    for name in [cgroup::LINK, fuse::LOG_FILE, fuse::PID_FILE, LIVE_MARKER] {
        unless_missing(fs::remove_file(home.join(name)))?;
    }
    Ok(())
}

/// Marks the client as no longer live, for all its users.
pub(super) fn mark_dead(home: &Path) {
    let path = home.join(LIVE_MARKER);
    // A length without content needs no free space.
    let marker = File::options().write(true).open(&path);
    let _ = marker.and_then(|marker| marker.set_len(1));
    let _ = fs::remove_file(path);
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_counted_until_one_of_them_marks_the_client_dead() {
        let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let homes = directories.each_ref().map(|directory| directory.path());
        let [first, second, third] = homes;
        mark_live(first).unwrap();
        let pid_file = File::create(first.join(fuse::PID_FILE)).unwrap();
        pid_file.lock().unwrap();
        add(second, first).unwrap();
        add(third, second).unwrap();
        assert_eq!(homes.map(count), [3, 3, 3]);
        remove(first).unwrap();
        assert_eq!(homes.map(count), [0, 2, 2]);
        assert_eq!(homes.map(fuse::is_running), [false, true, true]);
        mark_dead(second);
        assert_eq!(homes.map(count), [0, 0, 0]);
    }
}
