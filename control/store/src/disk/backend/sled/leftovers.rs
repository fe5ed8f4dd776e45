//! Removes the half-written files that an interrupted start of sled leaves behind. sled would
//! report such files as corruption.
//!
//! sled's directory has the data file `db`, the settings file `conf`, and *snapshots* of its page
//! table. sled writes a snapshot as `snap.*.generating`, and renames it when it is complete.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::journal::JOURNALS;

/// A snapshot ends with its length (8 bytes) and its CRC-32.
const TRAILER: usize = 12;

/// Removes the half-written files in `dir`, and syncs the other files. Does nothing while another
/// process has the database open, because that process may still be writing the files.
pub fn remove(dir: &Path) -> io::Result<()> {
    let Ok(db) = File::open(dir.join("db")) else {
        return remove_files(dir);
    };
    if db.try_lock().is_err() {
        return Ok(());
    }
    // `db` is synced first, because sled's next snapshot may refer to data that a killed process
    // left unsynced.
    let removed = db.sync_all().and_then(|()| remove_files(dir));
    // Unlock explicitly. Closing the file is not enough, because a child process that another
    // thread has just forked shares the lock.
    db.unlock()?;
    removed
}

fn remove_files(dir: &Path) -> io::Result<()> {
    // The journals, which hold new Raft log records, are created only after `conf` is synced. If
    // they are missing, `conf` may be half-written. Removing `conf` is safe, because it holds only
    // constants, and sled writes it again.
    let is_new = !dir.join(JOURNALS[0]).try_exists()?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (name, path) = (entry.file_name(), entry.path());
        let name = name.to_string_lossy();
        if name == "conf" && is_new {
            fs::remove_file(path)?;
        } else if name.starts_with("snap.") && name.ends_with(".generating") {
            // A complete snapshot must stay. sled may have renamed it and erased the data that the
            // snapshot replaces, and a crash may then have undone only the rename.
            match is_complete(&fs::read(&path)?) {
                true => File::open(path)?.sync_all()?,
                false => fs::remove_file(path)?,
            }
        }
    }
    File::open(dir)?.sync_all()
}

fn is_complete(snapshot: &[u8]) -> bool {
    let length = snapshot.len().saturating_sub(TRAILER);
    length > 0 && snapshot.ends_with(&crc32fast::hash(&snapshot[..length]).to_le_bytes())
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
        fs::write(dir.path().join(SNAPSHOT), [0; 100]).unwrap();
        let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
        assert_eq!(backend.meta().unwrap()["name"], b"record");
    }

    #[test]
    fn a_complete_snapshot_stays_under_its_temporary_name() {
        let dir = tempfile::tempdir().unwrap();
        let open = || SledBackend::open(dir.path(), 1 << 20).unwrap();
        let mut backend = open();
        backend.put_meta("name", b"record").unwrap();
        backend.flush().unwrap();
        drop(backend);
        // sled writes a snapshot when it opens an existing database.
        drop(open());
        let mut paths = fs::read_dir(dir.path())
            .unwrap()
            .map(|file| file.unwrap().path());
        let snapshot = paths
            .find(|path| path.file_stem().unwrap() == "snap")
            .unwrap();
        let unrenamed = snapshot.with_added_extension("generating");
        caravel_host::files::rename(snapshot, &unrenamed).unwrap();
        remove(dir.path()).unwrap();
        assert!(unrenamed.exists());
        assert_eq!(open().meta().unwrap()["name"], b"record");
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
