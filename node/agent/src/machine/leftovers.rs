//! Removes the temporary files of writes that the daemon did not finish before it last exited.

use std::fs;
use std::path::Path;

use caravel_host::files::is_temporary;

/// The directories to clean, relative to the data directory. The daemon writes to them whenever
/// pods are added or removed. No other process writes to them, so any temporary file in them is a
/// leftover.
const DIRECTORIES: [&str; 2] = [".", "fencing"];

/// Call this before anything is written to the data directory.
pub fn remove_leftovers(data_dir: &Path) {
    let listings = DIRECTORIES.map(|name| fs::read_dir(data_dir.join(name)));
    for entry in listings.into_iter().flatten().flatten().flatten() {
        if is_temporary(entry.file_name())
            && let Err(error) = fs::remove_file(entry.path())
        {
            tracing::warn!(path = %entry.path().display(), %error, "temporary file not removed");
        }
    }
}

#[cfg(test)]
mod tests {
    use caravel_host::files::Replacement;

    use super::*;

    #[test]
    fn only_the_daemons_unfinished_writes_are_removed() {
        // Each `Replacement` is an unfinished write, and creates a temporary file next to the real
        // file. The directory `volumes` is not cleaned, so it keeps the file and both temporary
        // files.
        for (file, entries_left) in [("csi.json", 1), ("fencing/uid", 1), ("volumes/a.part", 3)] {
            let top = tempfile::tempdir().unwrap();
            let path = top.path().join(file);
            let directory = path.parent().unwrap();
            fs::create_dir_all(directory).unwrap();
            fs::write(&path, "old").unwrap();
            let _interrupted = [(); 2].map(|()| Replacement::new(&path, 0o600).unwrap());
            remove_leftovers(top.path());
            assert_eq!(
                directory.read_dir().unwrap().count(),
                entries_left,
                "{file}"
            );
            assert!(path.exists());
        }
    }
}
