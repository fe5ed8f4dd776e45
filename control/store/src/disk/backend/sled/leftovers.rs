//! Removes the half-written files of an interrupted start, which sled would report as corruption.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::log::JOURNALS;

/// Does nothing while another process has the database: its files are still being written.
pub fn remove(dir: &Path) -> io::Result<()> {
    let db = File::open(dir.join("db")).ok();
    if db.as_ref().is_some_and(|db| db.try_lock().is_err()) {
        return Ok(());
    }
    let removed = remove_files(dir);
    // Closing would not do it: a child process that is being started shares the lock.
    db.map_or(Ok(()), |db| db.unlock())?;
    removed
}

fn remove_files(dir: &Path) -> io::Result<()> {
    // The journals are made after `conf` is synced.
    let is_new = !dir.join(JOURNALS[0]).try_exists()?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if is_leftover(&entry.file_name().to_string_lossy(), is_new) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// sled makes both again: `conf` has only constants, and a snapshot is an index of `db`. It renames a complete snapshot, but also reads
/// one that was not renamed.
fn is_leftover(name: &str, is_new: bool) -> bool {
    (name == "conf" && is_new) || (name.starts_with("snap.") && name.ends_with(".generating"))
}

#[cfg(test)]
mod tests {
    use super::super::{Backend as _, SledBackend};
    use super::*;

    const SNAPSHOT: &str = "snap.00000000FFFFFFFF.generating";

    #[test]
    fn a_half_written_snapshot_loses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
        backend.put_meta("name", b"record").unwrap();
        backend.flush().unwrap();
        drop(backend);
        fs::write(dir.path().join(SNAPSHOT), "half").unwrap();
        let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
        assert_eq!(backend.meta().unwrap()["name"], b"record");
    }

    #[test]
    fn half_written_settings_do_not_stop_the_first_start() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("conf"), [0; 30]).unwrap();
        SledBackend::open(dir.path(), 1 << 20).unwrap();
    }

    #[test]
    fn the_files_of_an_open_database_stay() {
        let dir = tempfile::tempdir().unwrap();
        let _open = SledBackend::open(dir.path(), 1 << 20).unwrap();
        fs::write(dir.path().join(SNAPSHOT), "half").unwrap();
        assert!(SledBackend::open(dir.path(), 1 << 20).is_err());
        assert!(dir.path().join(SNAPSHOT).exists());
    }
}
